"""A call cannot replace a map entry that other code has changed since the call read it."""

import asyncio
import uuid

import pytest

from dbgrains import Cluster, Grain, GrainError, StateMap, readonly, reentrant, transaction
from dbgrains.state.tracking import map_reads

STEPS = []


class Stock(Grain, transactional=True):
    counts = StateMap(int, int)

    @reentrant
    async def run(self, numbers: list[int]) -> None:
        for number in numbers:
            await STEPS[number](self)

    @reentrant
    async def add_one(self, key: int) -> None:
        await self.counts.put(key, await self.counts.get(key, 0) + 1)

    async def add_one_in_transaction(self, key: int) -> None:
        await self.counts.put(key, await self.counts.get(key, 0) + 1)

    @readonly
    async def read(self) -> dict[int, int]:
        return {key: count async for key, count in self.counts.items()}


@pytest.fixture
async def stock():
    async with Cluster("shop", kinds=[Stock]) as cluster:
        stock = cluster.grain(Stock, "main")
        await run(stock, lambda self: self.counts.put_many({10: 1, 20: 1, 30: 1}))
        yield stock


def run(stock, *steps):
    STEPS.extend(steps)
    return stock.run(list(range(len(STEPS) - len(steps), len(STEPS))))


def in_other_call(step):
    return lambda self: run(self.context.grain(Stock, "main"), step)


def in_block(step):
    async def wrapped(self):
        async with transaction(self):
            await step(self)

    return wrapped


def get(key):
    return lambda self: self.counts.get(key)


def put(key, count=5):
    return lambda self: self.counts.put(key, count)


def remove(key):
    return lambda self: self.counts.remove(key)


def clear(self):
    return self.counts.clear()


def scan(*bounds, backwards=False, stop_at=None):
    async def read(self):
        async for key, _ in self.counts.items(*bounds, backwards=backwards):
            if key == stop_at:
                break

    return read


@pytest.mark.parametrize("change", [put(20, 9), in_block(put(20, 9))])
@pytest.mark.parametrize("write", [put(20), remove(20), clear, in_block(put(20)), in_block(clear)])
@pytest.mark.parametrize("read", [get(20), scan(), in_block(get(20)), lambda self: self.counts.count()])
async def test_a_changed_entry_cannot_be_replaced(stock, read, write, change):
    with pytest.raises(GrainError, match=r"an entry of Stock\.counts of stock/main: other code has changed it"):
        await run(stock, read, in_other_call(change), write)

    assert await stock.read() == {10: 1, 20: 9, 30: 1}


@pytest.mark.parametrize("change", [remove(20), clear])
async def test_a_removed_entry_cannot_be_put_back(stock, change):
    with pytest.raises(GrainError, match="other code has changed it"):
        await run(stock, get(20), in_other_call(change), put(20))

    assert 20 not in await stock.read()


@pytest.mark.parametrize(
    ("read", "key"),
    [(get(15), 15), (scan(), 99), (scan(stop_at=20), 15), (scan(backwards=True, stop_at=30), 31), (scan(11, 19), 15)],
)
async def test_a_key_that_was_missing_counts_as_read(stock, read, key):
    with pytest.raises(GrainError, match="other code has changed it"):
        await run(stock, read, in_other_call(put(key, 9)), put(key))


@pytest.mark.parametrize("read", [get(10), scan(stop_at=10), scan(backwards=True, stop_at=30), scan(0, 20), scan(21)])
async def test_an_entry_that_the_call_has_not_read_is_replaced(stock, read):
    await run(stock, read, in_other_call(put(20, 9)), put(20))

    assert (await stock.read())[20] == 5


@pytest.mark.parametrize("again", [get(20), scan(), in_block(get(20))])
async def test_an_entry_can_be_replaced_after_reading_it_again(stock, again):
    await run(stock, scan(), in_other_call(put(20, 9)), again, put(20), put(20, 6), in_block(put(20, 7)))

    assert (await stock.read())[20] == 7


@pytest.mark.parametrize("later", [scan(stop_at=10), lambda self: self.counts.count()])
async def test_a_count_or_a_scan_that_stops_early_does_not_renew_a_read(stock, later):
    with pytest.raises(GrainError, match="other code has changed it"):
        await run(stock, get(20), in_other_call(put(20, 9)), later, put(20))


async def test_a_scan_reads_an_entry_with_its_page(stock):
    async def change_during_scan(self):
        async for key, count in self.counts.items():
            await in_other_call(put(30, 9))(self)
            await self.counts.put(key, count + 1)

    with pytest.raises(GrainError, match="other code has changed it"):
        await run(stock, change_during_scan)

    assert await stock.read() == {10: 2, 20: 2, 30: 9}


@pytest.fixture
def small_records(monkeypatch):
    monkeypatch.setattr(map_reads, "KEYS_MAX", 4)
    monkeypatch.setattr(map_reads, "RANGES_MAX", 2)


def put_others(self):
    return self.counts.put_many(dict.fromkeys(range(100, 110), 1))


@pytest.mark.usefixtures("small_records")
@pytest.mark.parametrize("read", [get(20), scan(20, 21)])
async def test_a_change_is_found_after_the_records_have_overflowed(stock, read):
    others = [lambda self: self.counts.get_many(range(100, 110)), *[scan(100)] * 3]

    with pytest.raises(GrainError, match="other code has changed it"):
        await run(stock, read, in_other_call(put(20, 9)), in_other_call(put_others), *others, put_others, put(20))


@pytest.mark.usefixtures("small_records")
async def test_own_writes_that_overflow_the_log_are_no_conflict(stock):
    await run(stock, scan(), in_other_call(put(40)), get(40), put_others, put(20), put_others)

    assert (await stock.read())[20] == 5


async def test_concurrent_increments_are_stored_or_fail(redis_url):
    async with Cluster(uuid.uuid4().hex, kinds=[Stock], redis=redis_url) as cluster:
        stock = cluster.grain(Stock, "main")
        calls = [add(0) for _ in range(10) for add in (stock.add_one, stock.add_one, stock.add_one_in_transaction)]

        results = await asyncio.gather(*calls, return_exceptions=True)
        await asyncio.gather(*map(stock.add_one, range(1, 20)))

        assert await stock.read() == {0: results.count(None), **dict.fromkeys(range(1, 20), 1)}
