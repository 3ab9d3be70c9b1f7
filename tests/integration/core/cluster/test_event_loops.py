"""A cluster belongs to the event loop that it was started on."""

import asyncio

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbIdentityLookup,
    Grain,
    GrainError,
    InMemoryAgent,
    InMemoryProvider,
    RemoteConfig,
    SingleNodeIdentityLookup,
    State,
    WrongLoopError,
)
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.postgres.state import PostgresStateStore
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import RedisServer


class Counter(Grain):
    """Counts."""

    def __init__(self) -> None:
        self.value = 0

    async def increment(self) -> int:
        """The sum."""
        self.value += 1
        return self.value


async def call(counter: Counter, times: int) -> None:
    for _ in range(times):
        await counter.increment()


@pytest.mark.parametrize(("identity", "times"), [("new", 1), ("known", 100)])
async def test_cross_thread_call_is_rejected(identity: str, times: int):
    async with Cluster(name="one", lookup=SingleNodeIdentityLookup(), kinds=[Counter]) as cluster:
        await cluster.grain(Counter, "known").increment()
        counter = cluster.grain(Counter, identity)

        with pytest.raises(WrongLoopError, match=r"run_coroutine_threadsafe\(\.\.\., cluster\.loop\)"):
            await asyncio.to_thread(asyncio.run, call(counter, times))

        elsewhere = asyncio.to_thread(
            lambda: asyncio.run_coroutine_threadsafe(counter.increment(), cluster.loop).result(10)
        )
        assert await elsewhere >= 1


@pytest.mark.parametrize("part", ["cluster", "system"])
async def test_cross_thread_shutdown_uses_cluster_loop(part):
    loops = []

    class Last(Counter):
        async def on_stopping(self) -> None:
            loops.append(asyncio.get_running_loop())

    async with Cluster("one", kinds=[Last]) as cluster:
        await cluster.grain(Last, "a").increment()

        await asyncio.to_thread(asyncio.run, (cluster if part == "cluster" else cluster.system).shutdown())

        assert loops == [asyncio.get_running_loop()]


class Till(Grain, transactional=False):
    total = State(int, default=0)

    async def add(self) -> int:
        await self.total.save(self.total.value + 1)
        return self.total.value

    async def add_in_a_thread(self) -> None:
        await asyncio.to_thread(asyncio.run, self.add())


@pytest.mark.thorough
@pytest.mark.parametrize("database", ["redis", "postgres"])
async def test_cross_thread_database_use_is_rejected(database):
    if database == "postgres" and binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with RedisServer() if database == "redis" else PostgresServer() as server:
        is_redis = database == "redis"
        options = {"redis": server.url} if is_redis else {"extensions": [PostgresStateStore(server.dsn)]}
        async with Cluster("shop", kinds=[Till], **options) as cluster:
            till = cluster.grain(Till, "door")
            await till.add()

            with pytest.raises(WrongLoopError):
                await asyncio.to_thread(asyncio.run, cluster.outbox.call(till.add))
            with pytest.raises(GrainError, match="another event loop"):
                await till.add_in_a_thread()

            assert await till.add() == 2


async def test_cross_thread_remote_call_is_rejected():
    async with cluster_of(2, kinds=[Counter], client=True) as cluster:
        counter = cluster.client.grain(Counter, "far")
        await counter.increment()

        with pytest.raises(WrongLoopError):
            await asyncio.to_thread(asyncio.run, call(counter, 1))

        assert await counter.increment() == 2


async def use(cluster: Cluster) -> int:
    async with cluster:
        return await cluster.grain(Counter, "c").increment()


@pytest.mark.slow
def test_objects_work_in_successive_loops():
    made_before = [Cluster(name="one", lookup=SingleNodeIdentityLookup(), kinds=[Counter]) for _ in range(2)]
    lookups = [SingleNodeIdentityLookup(), DbIdentityLookup(MemoryIdentityStorage())]
    provider = InMemoryProvider(InMemoryAgent())

    assert [asyncio.run(use(cluster)) for cluster in made_before] == [1, 1]
    for lookup in lookups:
        for _ in range(2):
            cluster = Cluster(
                name="one",
                lookup=lookup,
                provider=provider,
                kinds=[Counter],
                remote=RemoteConfig.bind_to_localhost(),
                config=ClusterConfig.for_tests(),
            )
            assert asyncio.run(use(cluster)) == 1


def test_closed_loop_rejects_calls_but_allows_shutdown():
    cluster = Cluster(name="one", lookup=SingleNodeIdentityLookup(), kinds=[Counter])

    async def start() -> None:
        await cluster.start_member()
        await cluster.grain(Counter, "c").increment()

    asyncio.run(start())

    with pytest.raises(WrongLoopError):
        asyncio.run(call(cluster.grain(Counter, "c"), 1))
    asyncio.run(cluster.shutdown())
    assert cluster.stopped.is_reached
