"""Conformance suite for `MessageLog`. Subclass `MessageLogSuite`, and provide the `make_store` fixture.

`make_store()` returns an unstarted `SubscriberStore` that has a `log`. Within a test, all stores share the same data.
"""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from dbgrains.pubsub.message_log import Changed, LogSummary, MessageLog, StoredBatch
from dbgrains.pubsub.rules import Position

MakeStore = Callable[[], Any]

EPOCH = 1_766_400_000_000
KEEP_S = 600.0
MUCH = 1_000_000


def batch(last: int, count: int = 1, at_ms: int = 0, data: bytes = b"data") -> StoredBatch:
    return StoredBatch(Position(EPOCH, last), count, at_ms or last, data)


def key(number: int) -> bytes:
    return number.to_bytes(16)


def keyed(stored: StoredBatch, *numbers: int) -> StoredBatch:
    return replace(stored, indexed_keys=[key(number) for number in numbers])


@pytest.mark.asyncio  # works with any `asyncio_mode`
class MessageLogSuite:
    """The tests that every `MessageLog` must pass."""

    @asynccontextmanager
    async def opened(self, make_store: MakeStore, topic: str = "orders") -> AsyncIterator[tuple[MessageLog, int, Any]]:
        """Start a store for a new cluster, and yield its log, the epoch of `topic`, and the store."""
        store = make_store()
        await store.start(f"conformance-{uuid.uuid4().hex[:12]}")
        try:
            yield store.log, (await store.open(topic)).epoch, store
        finally:
            await store.stop()

    async def test_batches_come_back_in_their_order_from_any_position(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, epoch, _):
            batches = [batch(last=3, count=3, data=b"a\0\xff"), batch(last=4), batch(last=9, count=5)]
            for stored in batches:
                assert await log.append("orders", epoch, stored, KEEP_S) is Changed.DONE

            for after, expected in ((0, batches), (2, batches), (3, batches[1:]), (5, batches[2:]), (9, [])):
                assert list(await log.read("orders", Position(EPOCH, after), MUCH)) == expected
            assert list(await log.read("orders", Position(EPOCH - 1, 99), MUCH)) == batches
            assert await log.look("orders") == LogSummary(first=1, last=Position(EPOCH, 9), at_ms=9, size_bytes=11)
            assert await log.look("others") is None

    async def test_a_batch_that_is_written_again_is_there_once(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, epoch, _):
            for stored in (batch(1), batch(2), batch(2), batch(3)):
                assert await log.append("orders", epoch, stored, KEEP_S) is Changed.DONE

            assert [found.last.sequence for found in await log.read("orders", Position(0, 0), MUCH)] == [1, 2, 3]
            summary = await log.look("orders")
            assert summary is not None and summary.size_bytes == 12

    async def test_what_is_read_at_once_has_a_bound_and_is_never_nothing(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, epoch, _):
            for number in range(1, 301):
                await log.append("orders", epoch, batch(number, data=b"x" * 100), KEEP_S)

            position, numbers = Position(0, 0), []
            while found := await log.read("orders", position, 5_000):
                assert 10 < len(found) <= 50 or found[-1].last.sequence == 300
                numbers += [stored.last.sequence for stored in found]
                position = found[-1].last
            assert numbers == list(range(1, 301))
            assert len(await log.read("orders", Position(0, 0), 1)) == 1

    async def test_an_older_activation_changes_nothing(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, old, store):
            await log.append("orders", old, batch(1), KEEP_S)
            await log.append("orders", old, batch(2), KEEP_S)
            new = (await store.open("orders")).epoch

            assert await log.append("orders", old, batch(3), KEEP_S) is Changed.FENCED
            assert await log.move("orders", old, {"grain:user/42": Position(EPOCH, 1)}, KEEP_S) is Changed.FENCED
            assert await log.trim("orders", old, MUCH, 0, MUCH) is False
            assert await log.append("never opened", 5, batch(1), KEEP_S) is Changed.LOST
            assert await log.move("never opened", 5, {"grain:user/42": None}, KEEP_S) is Changed.LOST

            assert await log.append("orders", new, batch(3), KEEP_S) is Changed.DONE
            assert [stored.last.sequence for stored in await log.read("orders", Position(0, 0), MUCH)] == [1, 2, 3]
            assert await log.positions("orders") == {}

    async def test_old_batches_go_by_time_and_by_size_and_the_last_one_stays(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, epoch, _):
            for number in range(1, 501):
                await log.append("orders", epoch, batch(number, at_ms=number * 10, data=b"x" * 10), KEEP_S)

            async def left_after(before_ms: int, bytes_max: int) -> tuple[int, int]:
                while await log.trim("orders", epoch, before_ms, bytes_max, 0):
                    pass
                summary = await log.look("orders")
                assert summary is not None
                return summary.first, summary.size_bytes

            assert await left_after(0, MUCH) == (1, 5_000)
            assert await left_after(2_000, MUCH) == (200, 3_010)
            assert await left_after(0, 1_000) == (401, 1_000)
            assert await left_after(MUCH, 0) == (500, 10)

    async def test_a_moment_leads_to_what_came_from_then_on(self, make_store: MakeStore) -> None:
        """Reading from the position that `find` returns for a timestamp gives exactly the batches from that time on."""
        async with self.opened(make_store) as (log, epoch, _):
            assert await log.find("orders", 5) == Position(0, 0)
            last = 0
            # The batches have 1 to 7 messages and span several epochs. Up to three share a timestamp.
            for number in range(1, 40):
                last += number % 7 + 1
                position = Position(EPOCH + number // 8 * 12_345, last)
                await log.append("orders", epoch, StoredBatch(position, number % 7 + 1, number // 3 * 10, b"x"), KEEP_S)
            batches = await log.read("orders", Position(0, 0), MUCH)

            for at_ms in range(0, 141, 5):
                after = await log.find("orders", at_ms)
                expected = [stored for stored in batches if stored.at_ms >= at_ms]
                assert list(await log.read("orders", after, MUCH)) == expected, at_ms

    async def test_a_key_leads_to_its_newest_batch(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, old, store):
            assert await log.find_keys("orders", [key(1)]) == {}
            lasts = [Position(EPOCH + number // 3 * 12_345, number * 2) for number in range(1, 11)]
            for number, last in enumerate(lasts):
                await log.append("orders", old, keyed(StoredBatch(last, 2, 5, b"x"), number, 100), KEEP_S)
            await log.append("orders", old, keyed(StoredBatch(lasts[0], 2, 5, b"x"), 0, 100), KEEP_S)  # a late retry
            await store.open("orders")
            fenced = StoredBatch(Position(lasts[-1].epoch, 21), 1, 5, b"x")
            await log.append("orders", old, keyed(fenced, 1, 50), KEEP_S)

            found = await log.find_keys("orders", [key(number) for number in range(1_000)])

            assert found == {key(number): last for number, last in enumerate(lasts)} | {key(100): lasts[-1]}
            assert await log.find_keys("orders", [key(4)]) == {key(4): lasts[4]}
            assert await log.find_keys("others", [key(1)]) == {}

    async def test_keys_go_by_time_and_with_their_batches(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, epoch, _):
            for number in range(1, 11):
                numbers = range(number * 1_000, (number + 1) * 1_000)
                await log.append("orders", epoch, keyed(batch(number), *numbers), KEEP_S)

            async def indexed_after(epoch: int, bytes_max: int, keys_before_ms: int) -> list[int]:
                for _ in range(2):  # keys may go one call later than their batch
                    while await log.trim("orders", epoch, 0, bytes_max, keys_before_ms):
                        pass
                found = await log.find_keys("orders", [key(number) for number in range(999, 11_000, 111)])
                return sorted({last.sequence for last in found.values()})

            assert await indexed_after(epoch - 1, 0, MUCH) == [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
            assert await indexed_after(epoch, MUCH, 5) == [5, 6, 7, 8, 9, 10]
            assert len(await log.read("orders", Position(0, 0), MUCH)) == 10
            assert await indexed_after(epoch, 8, 5) == [9, 10]
            assert await indexed_after(epoch, 8, MUCH) == []

    async def test_positions_are_there_for_the_next_activation(self, make_store: MakeStore) -> None:
        async with self.opened(make_store) as (log, epoch, store):
            positions = {f"grain:user/{number}": Position(EPOCH, number) for number in range(1_200)}
            assert await log.move("orders", epoch, positions, KEEP_S) is Changed.DONE
            await log.move("orders", epoch, {"grain:user/7": None, "grain:user/8": Position(EPOCH, 99)}, KEEP_S)
            await store.open("orders")

            del positions["grain:user/7"]
            assert await log.positions("orders") == positions | {"grain:user/8": Position(EPOCH, 99)}
            assert await log.positions("others") == {}
