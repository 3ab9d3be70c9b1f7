"""A transaction's counts, scans and indexes include its own changes, and do not repeat the work of earlier ones."""

import random

import pytest

from dbgrains import Cluster, Grain, GrainError, StateList, StateMap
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

    async def fill(self, capacity: int) -> None:
        while (count := await self.seats.count()) < capacity:
            await self.seats.put(count, 0)


@pytest.mark.parametrize("method", ["compare_map", "compare_list"])
async def test_reads_agree_with_plain_python(method, seed):
    async with Cluster("halls", kinds=[Hall]) as cluster:
        for number in range(30):
            await getattr(cluster.grain(Hall, "main"), method)(seed + number)


async def test_a_loop_of_counts_reads_each_key_once_and_counts_in_the_store_once():
    requests = []

    class Recording(MemoryStateStore):
        async def count(self, activation, name, key_range):
            requests.append("count")
            return await super().count(activation, name, key_range)

        async def read(self, activation, name, keys):
            requests.extend(keys)
            return await super().read(activation, name, keys)

    cluster = Cluster("halls", kinds=[Hall])
    cluster.states = Recording()
    async with cluster:
        await cluster.grain(Hall, "main").fill(50)

    assert len(requests) == len(set(requests)) == 51


async def test_too_many_entries_are_refused_before_any_is_encoded():
    class Loader(Grain, transactional=True):
        prices = StateMap(int, int)

        async def load(self) -> None:
            await self.prices.put_many(dict.fromkeys(range(10_001), "not encodable as an int"))

    async with Cluster("shop", kinds=[Loader]) as cluster:
        with pytest.raises(GrainError, match="more than 10,000 changes"):
            await cluster.grain(Loader, "main").load()
