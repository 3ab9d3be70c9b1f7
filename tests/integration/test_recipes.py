"""The recipes of docs/recipes.md with several callers, while the member of the grain leaves as in a deployment."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter

from dbgrains import GrainError
from dbgrains.testing.cluster_fixture import cluster_of
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import ROOT

PAGE = ROOT / "docs" / "recipes.md"

_shown = empty_module("recipes_of_the_page")
sys.modules[_shown.__name__] = _shown
for _block in examples(PAGE):
    if "async with Cluster" not in _block.text:
        exec(compile("\n" * _block.line + _block.text, str(PAGE), "exec"), _shown.__dict__)

Limit, Lock = _shown.Limit, _shown.Lock


async def test_one_caller_has_the_lock_also_when_its_member_leaves():
    async with cluster_of(2, kinds=[Lock], client=True) as cluster:
        lock = cluster.client.grain(Lock, "printer")
        numbers = dict(zip("ab", await asyncio.gather(lock.acquire("a", 60), lock.acquire("b", 60)), strict=True))
        holder, other = sorted(numbers, key=lambda name: numbers[name], reverse=True)

        asking = asyncio.create_task(lock.acquire(other, 60))
        await cluster.leave(cluster.owner_of("printer", "lock"))

        assert (numbers[other], await asking, await lock.acquire(other, 60)) == (0, 0, 0)
        await lock.release(numbers[holder])
        assert await lock.acquire(other, 60) > numbers[holder]


async def test_a_customer_gains_one_burst_at_most_when_the_member_leaves():
    async with cluster_of(2, kinds=[Limit], client=True) as cluster:
        limit = cluster.client.grain(Limit, "ada")

        async def take() -> str:
            try:
                await limit.take(per_s=0.001, burst=5)
            except GrainError as error:
                return error.code
            return "taken"

        before = Counter(await asyncio.gather(*(take() for _ in range(20))))
        await cluster.leave(cluster.owner_of("ada", "limit"))
        after = Counter(await asyncio.gather(*(take() for _ in range(20))))

    assert before == after == {"taken": 5, "slow_down": 15}
