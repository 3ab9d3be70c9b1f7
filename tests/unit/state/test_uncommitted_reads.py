"""A transaction's counts, scans and indexes include its own changes, and do not repeat the work of earlier ones."""

import asyncio
import random

import pytest

from dbgrains import Cluster, Grain, GrainError, StateList, StateMap, group_commit, readonly
from dbgrains.state.memory import MemoryStateStore


class Hall(Grain, transactional=True):
    seats = StateMap(int, int)
    log = StateList(int, maxlen=7)

    async def compare_map(self, seed: int) -> None:
        draw, model = random.Random(seed), {key: value async for key, value in self.seats.items()}
        for _ in range(60):
            key, action = draw.randrange(12), draw.random()
            if action < 0.5:
                await self.seats.put(key, model.setdefault(key, seed))
            elif action < 0.97:
                model.pop(key, None)
                await self.seats.remove(key)
            else:
                model.clear()
                await self.seats.clear()
            if draw.random() < 0.5:
                first, until = draw.randrange(12), draw.randrange(13)
                expected = sorted(item for item in model.items() if first <= item[0] < until)
                assert [item async for item in self.seats.items(first, until)] == expected
                assert (await self.seats.count(first, until), await self.seats.count()) == (len(expected), len(model))

    async def compare_list(self, seed: int) -> None:
        draw, model = random.Random(seed), list(self.log)
        for number in range(draw.randrange(12)):
            if draw.random() < 0.1:
                model.clear()
                await self.log.clear()
            else:
                model = [*model, number][-7:]
                await self.log.append(number)
            part = slice(draw.randrange(-9, 9), draw.randrange(-9, 9), draw.choice([1, 2, -1]))
            assert (list(self.log), list(reversed(self.log)), self.log[part]) == (model, model[::-1], model[part])
            assert [self.log[index] for index in range(-len(self.log), len(self.log))] == model * 2
            for index in (len(model), -len(model) - 1):
                with pytest.raises(IndexError):
                    self.log[index]

    @group_commit
    async def edit(self, steps: list[tuple[str, int]]) -> None:
        for action, key in steps:
            if action == "fail":
                raise GrainError("no", code="no")
            await (
                self.seats.put(key, 0)
                if action == "put"
                else self.seats.remove(key)
                if action == "remove"
                else self.seats.count()
            )

    @readonly
    async def size(self) -> int:
        return await self.seats.count()

    async def fill(self, capacity: int) -> None:
        while (count := await self.seats.count()) < capacity:
            await self.seats.put(count, 0)


@pytest.mark.parametrize("method", ["compare_map", "compare_list"])
async def test_reads_agree_with_plain_python(method, seed):
    async with Cluster("halls", kinds=[Hall]) as cluster:
        for number in range(30):
            await getattr(cluster.grain(Hall, "main"), method)(seed + number)


class Recording(MemoryStateStore):
    def __init__(self):
        super().__init__()
        self.requests = []

    async def count(self, activation, name, key_range):
        self.requests.append("count")
        return await super().count(activation, name, key_range)

    async def read(self, activation, name, keys):
        self.requests.extend(keys)
        return await super().read(activation, name, keys)


@pytest.fixture
async def recorded():
    cluster = Cluster("halls", kinds=[Hall])
    cluster.states = Recording()
    async with cluster:
        yield cluster.grain(Hall, "main"), cluster.states.requests


async def test_a_loop_of_counts_reads_each_key_once_and_counts_in_the_store_once(recorded):
    hall, requests = recorded
    await hall.fill(50)

    assert len(requests) == len(set(requests)) == 51


async def test_calls_that_count_and_change_a_large_map_count_in_the_store_once(recorded):
    hall, requests = recorded
    await hall.fill(1000)
    requests.clear()
    for capacity in range(1001, 1010):
        await hall.fill(capacity)
        assert await hall.size() == capacity

    assert requests.count("count") == 1


async def test_a_remembered_size_is_exact(recorded, seed):
    (hall, _), draw, model = recorded, random.Random(seed), set(range(1100))
    await hall.fill(1100)
    for _ in range(100):
        actions = ["count", "count", "put", "put", "remove", "fail"]
        calls = [
            [(draw.choice(actions), draw.randrange(1095, 1105)) for _ in range(3)] for _ in range(draw.randint(1, 4))
        ]
        await asyncio.gather(*(hall.edit(steps) for steps in calls), return_exceptions=True)
        for steps in calls:
            if all(action != "fail" for action, _ in steps):
                for action, key in steps:
                    {"put": model.add, "remove": model.discard}.get(action, int)(key)

        assert await hall.size() == len(model)


async def test_too_many_entries_are_refused_before_any_is_encoded():
    class Loader(Grain, transactional=True):
        prices = StateMap(int, int)

        async def load(self) -> None:
            await self.prices.put_many(dict.fromkeys(range(10_001), "not encodable as an int"))

    async with Cluster("shop", kinds=[Loader]) as cluster:
        with pytest.raises(GrainError, match="more than 10,000 changes"):
            await cluster.grain(Loader, "main").load()
