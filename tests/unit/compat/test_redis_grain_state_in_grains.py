"""`RedisGrainState` in grains with methods: after a save that failed, and without a database.

`test_saving` has the rules that it shares with declared states.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

import msgspec
import pytest

from dbgrains import (
    Cluster,
    ConsistentHashIdentityLookup,
    Grain,
    GrainError,
    InMemoryAgent,
    InMemoryProvider,
    PartitionIdentityLookup,
    RedisGrainState,
    SingleNodeIdentityLookup,
)
from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, cluster_of

Counts = dict[str, Annotated[int, msgspec.Meta(ge=0)]]


class Stock(Grain):
    """Changes its counts in place, and then saves them."""

    async def on_started(self) -> None:
        self.state = RedisGrainState(self.context, Counts, default={})
        await self.state.load()

    async def add(self, sku: str, count: int) -> dict[str, int]:
        self.state.value[sku] = self.state.value.get(sku, 0) + count
        await self.state.save()
        return self.state.value

    async def write_past(self, sku: str, count: int) -> None:
        """Save by a second object, which this grain's own does not know of."""
        other = RedisGrainState(self.context, Counts, default={})
        await other.load()
        await other.save({**other.value, sku: count})

    async def counts(self) -> dict[str, int]:
        return self.state.value

    async def sleep(self) -> None:
        self.context.deactivate()


class Watcher(Grain):
    """Keeps references to other grains."""

    async def on_started(self) -> None:
        self.state = RedisGrainState(self.context, list[Stock], default=[])
        await self.state.load()

    async def watch(self, stock: Stock) -> None:
        await self.state.save([*self.state.value, stock])
        self.context.deactivate()

    async def total(self, sku: str) -> int:
        return sum([(await stock.counts())[sku] for stock in self.state.value])


@pytest.fixture
async def site() -> MemorySite:
    return MemorySite()


@pytest.fixture
async def cluster(site: MemorySite) -> AsyncIterator[ClusterFixture]:
    async with cluster_of(1, kinds=[Stock], site=site) as cluster:
        yield cluster


@pytest.fixture
async def stock(cluster: ClusterFixture) -> Stock:
    stock = cluster.members[0].grain(Stock, "main")
    await stock.add("tea", 3)
    return stock


async def stored(stock: Stock) -> dict[str, int]:
    """Return the state that a new activation loads."""
    await stock.sleep()
    return await stock.counts()


async def test_rejected_mutation_is_rolled_back(stock: Stock):
    with pytest.raises(GrainError, match="Expected `int` >= 0"):
        await stock.add("tea", -5)

    assert await stock.counts() == {"tea": 3}
    assert await stock.add("tea", 1) == {"tea": 4}
    assert await stored(stock) == {"tea": 4}


async def test_next_call_recovers_from_conflict(stock: Stock):
    await stock.write_past("milk", 1)
    with pytest.raises(GrainError, match="version 2 is stored, but this activation expects 1"):
        await stock.add("tea", 1)

    assert await stock.counts() == {"tea": 3, "milk": 1}
    assert await stock.add("tea", 1) == await stored(stock) == {"tea": 4, "milk": 1}


# --- without a database ---------------------------------------------------------------------------------------


def alone(provider: InMemoryProvider | None = None) -> Cluster:
    return Cluster(name="shop", lookup=SingleNodeIdentityLookup(), provider=provider, kinds=[Stock])


async def test_single_process_stores_in_memory():
    async with alone() as cluster:
        stock = cluster.grain(Stock, "main")
        await stock.add("tea", 3)
        with pytest.raises(GrainError, match="Expected `int` >= 0"):
            await stock.add("tea", -5)

        assert await stock.counts() == await stored(stock) == {"tea": 3}
        assert await cluster.grain(Stock, "other").counts() == {}


async def test_grain_references_persist():
    async with Cluster(name="shop", lookup=SingleNodeIdentityLookup(), kinds=[Stock, Watcher]) as cluster:
        watcher = cluster.grain(Watcher, "w")
        for name in ("north", "south"):
            stock = cluster.grain(Stock, name)
            await stock.add("tea", 2)
            await watcher.watch(stock)

        assert await watcher.total("tea") == 4


async def test_shared_agent_shares_state():
    agent = InMemoryAgent()
    for count in range(1, 4):
        async with alone(InMemoryProvider(agent)) as cluster:
            assert await cluster.grain(Stock, "main").add("tea", 1) == {"tea": count}


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
async def test_in_process_members_share_state(lookup: Callable[[], Any]):
    async with cluster_of(2, kinds=[Stock], site=MemorySite(lookup=lookup)) as cluster:
        stocks = [f"s{number}" for number in range(8)]
        for name in stocks:
            await cluster.members[0].grain(Stock, name).add("tea", 3)
        await cluster.leave(cluster.members[1])

        assert [await cluster.members[0].grain(Stock, name).add("tea", 1) for name in stocks] == [{"tea": 4}] * 8
