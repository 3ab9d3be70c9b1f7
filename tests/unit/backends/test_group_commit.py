"""GroupCommit: batching, limits, cancellation and errors. Its namesake in tests/conformance uses databases."""

import asyncio
import math

import pytest

from dbgrains import StorageUnavailableError
from dbgrains.backends import group_commit
from dbgrains.backends.group_commit import BYTES_MAX, VALUES_MAX, GroupCommit
from tests.support.waiting import until


class Database:
    """Doubles each number. A batch is sealed when `connected` is set, and answered when `replying` is."""

    def __init__(self, **options):
        self.batches = []
        self.connected, self.replying = asyncio.Event(), asyncio.Event()
        self.connected.set()
        self.replying.set()
        self.error = None
        self.group = GroupCommit("test", self.send, **options)

    async def send(self, batch):
        await self.connected.wait()
        self.batches.append(writes := batch.seal())
        await self.replying.wait()
        if self.error is not None:
            raise self.error
        return [2 * number for number in writes]

    def write(self, number, *, values=1, size=1):
        return asyncio.ensure_future(self.group.write(number, values=values, size=size))


def senders():
    return [task for task in asyncio.all_tasks() if task.get_name() == "dbgrains group commit"]


async def test_batches_are_limited_in_values_and_bytes():
    database = Database()

    numbers = range(VALUES_MAX + 1)
    assert await asyncio.gather(*map(database.write, numbers)) == [2 * number for number in numbers]
    sizes = [BYTES_MAX // 2, BYTES_MAX // 2, 1, BYTES_MAX + 1, 1]
    await asyncio.gather(*(database.write(number, size=size) for number, size in enumerate(sizes)))
    await asyncio.gather(database.write(5), database.write(6, values=VALUES_MAX))

    assert database.batches == [list(range(VALUES_MAX)), [VALUES_MAX], [0, 1], [2], [3], [4], [5], [6]]


async def test_write_does_not_wait_for_earlier_batch():
    database = Database()
    database.replying.clear()
    first = database.write(1)
    await until(lambda: database.batches)

    second = database.write(2)
    await until(lambda: database.batches == [[1], [2]])

    database.replying.set()
    assert await asyncio.gather(first, second) == [2, 4]


async def test_only_cancelled_write_is_dropped():
    database = Database()
    database.connected.clear()
    first, second = database.write(1), database.write(2)
    await until(senders)
    third = database.write(3)
    await asyncio.sleep(0)  # it joins the batch

    first.cancel()
    database.connected.set()
    database.replying.clear()
    await until(lambda: database.batches)
    second.cancel()
    database.replying.set()

    assert await third == 6
    assert database.batches == [[2, 3]]


async def test_batch_is_cancelled_with_its_last_write():
    database = Database()
    database.connected.clear()
    writes = [database.write(1), database.write(2)]
    await until(senders)

    for write in writes:
        write.cancel()
    later = database.write(3)
    await asyncio.wait(writes)
    database.connected.set()

    assert await later == 6
    assert database.batches == [[3]]


async def test_each_write_gets_own_error_copy():
    database = Database()
    database.error = StorageUnavailableError("no reply")

    first, second = await asyncio.gather(database.write(1), database.write(2), return_exceptions=True)

    assert first is not second
    assert all(isinstance(error, StorageUnavailableError) and error.was_sent for error in (first, second))


@pytest.mark.parametrize("was_sent", [True, False])
async def test_no_write_hangs_if_sender_is_cancelled(was_sent):
    database = Database()
    (database.replying if was_sent else database.connected).clear()
    write = database.write(1)
    await until(lambda: database.batches if was_sent else senders())

    senders()[0].cancel()

    if was_sent:
        with pytest.raises(StorageUnavailableError):
            await write
    else:
        assert await write is None


async def test_excess_writes_are_rejected_as_unsent(monkeypatch):
    monkeypatch.setattr(group_commit, "PENDING_MAX", 2)
    database = Database()

    *results, error = await asyncio.gather(*map(database.write, (1, 2, 3)), return_exceptions=True)

    assert results == [2, 4]
    assert isinstance(error, StorageUnavailableError)
    assert not error.was_sent
    assert await database.write(4) == 8


@pytest.mark.parametrize(("is_busy", "batches"), [(True, [[0], [1, 2]]), (False, [[0], [1], [2]])])
async def test_small_batch_lingers_only_while_another_is_in_flight(monkeypatch, is_busy, batches):
    monkeypatch.setattr(group_commit, "LINGER_MAX_S", math.inf)
    database = Database()
    database.replying.clear()
    first = database.write(0)
    await until(lambda: database.batches)
    if not is_busy:
        database.replying.set()
        await first

    second = database.write(1)
    for _ in range(8):
        await asyncio.sleep(0)
    third = database.write(2)
    database.replying.set()

    assert await asyncio.gather(first, second, third) == [0, 2, 4]
    assert database.batches == batches


async def test_small_batch_lingers_while_its_store_is_busy(monkeypatch):
    monkeypatch.setattr(group_commit, "LINGER_MAX_S", math.inf)
    database = Database(is_busy=lambda: True)

    first = database.write(1)
    for _ in range(8):
        await asyncio.sleep(0)
    await asyncio.gather(first, database.write(2))

    assert database.batches == [[1, 2]]
