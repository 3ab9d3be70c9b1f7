"""The recipes of docs/guides/recipes.md with concurrent callers, while the grain's member leaves the cluster."""

import asyncio
from collections import Counter

import pytest

from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.recipes import recipes

pytestmark = pytest.mark.slow

RateLimit, Lock = recipes.RateLimit, recipes.Lock


async def test_lock_stays_exclusive_during_shutdown():
    async with cluster_of(2, kinds=[Lock], client=True) as cluster:
        lock = cluster.client.grain(Lock, "printer")
        assert set(await asyncio.gather(lock.acquire(60), lock.acquire(60))) == {1, None}

        acquiring = asyncio.create_task(lock.acquire(60))
        await cluster.leave(cluster.owner_of("printer", "lock"))

        assert (await acquiring, await lock.acquire(60)) == (None, None)
        await lock.release(1)
        assert await lock.acquire(60) == 2
        await lock.release(1)
        assert await lock.acquire(60) is None


async def test_shutdown_grants_at_most_one_extra_burst():
    async with cluster_of(2, kinds=[RateLimit], client=True) as cluster:
        limit = cluster.client.grain(RateLimit, "ada")

        async def take_twenty() -> Counter[bool]:
            return Counter(await asyncio.gather(*(limit.take(per_s=0.001, burst=5) for _ in range(20))))

        before = await take_twenty()
        await cluster.leave(cluster.owner_of("ada", RateLimit.contract().kind))
        after = await take_twenty()

    assert before == after == {True: 5, False: 15}
