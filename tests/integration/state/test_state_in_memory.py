"""The warning for a cluster that looks like a deployment, but stores its state in memory."""

import logging

import pytest

from dbgrains import Cluster, Grain, InMemoryAgent, InMemoryProvider, RemoteConfig, SingleNodeIdentityLookup, State
from dbgrains.state.memory import MemoryStateStore
from dbgrains.testing import EmbeddedRedis
from dbgrains.testing.cluster_fixture import MemorySite, Parts, cluster_of
from dbgrains.testing.redis_server import free_port


class Counter(Grain, transactional=True):
    count = State(int, default=0)

    async def add(self) -> int:
        self.count.value += 1
        return self.count.value


class OtherCounter(Counter):
    pass


class Echo(Grain):
    async def ping(self) -> None: ...


@pytest.fixture
def levels(caplog):
    caplog.set_level(logging.INFO, "dbgrains")
    return lambda: [one.levelname for one in caplog.records if "state is stored only in the memory" in one.getMessage()]


@pytest.mark.parametrize("has_redis", [True, False])
async def test_single_node_lookup_warns_only_with_redis(levels, has_redis):
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        url = redis.url if has_redis else None
        async with Cluster("shop", kinds=[Counter], redis=url, lookup=SingleNodeIdentityLookup()) as cluster:
            await cluster.grain(Counter, "a").add()

    assert levels() == ["WARNING" if has_redis else "INFO"]


@pytest.mark.parametrize(
    ("has_port", "advertised_host", "level"),
    [(True, None, "WARNING"), (False, "localhost", "WARNING"), (False, None, "INFO")],
)
async def test_fixed_address_without_database_warns_once(levels, caplog, has_port, advertised_host, level):
    remote = RemoteConfig(port=free_port() if has_port else 0, advertised_host=advertised_host)

    async with Cluster("shop", kinds=[Counter, OtherCounter], redis=None, remote=remote) as cluster:
        assert [await cluster.grain(kind, "a").add() for kind in (Counter, OtherCounter, Counter)] == [1, 1, 2]

    assert levels() == [level]
    assert "environment variable" in caplog.text


async def test_member_without_state_is_silent(levels):
    async with Cluster("shop", kinds=[Echo], remote=RemoteConfig(port=free_port())) as cluster:
        await cluster.grain(Echo, "a").ping()

    assert levels() == []


async def test_member_with_database_is_silent(levels):
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[Counter], redis=redis.url, remote=RemoteConfig(port=free_port())) as cluster,
    ):
        await cluster.grain(Counter, "a").add()

    assert levels() == []


async def test_explicit_store_does_not_warn(levels):
    cluster = Cluster("shop", kinds=[Counter], remote=RemoteConfig(port=free_port()))
    cluster.states = MemoryStateStore()

    async with cluster:
        await cluster.grain(Counter, "a").add()

    assert levels() == ["INFO"]


async def test_provider_in_memory_does_not_warn(levels):
    provider, remote = InMemoryProvider(InMemoryAgent()), RemoteConfig(port=free_port())

    async with Cluster("shop", kinds=[Counter], provider=provider, lookup=SingleNodeIdentityLookup(), remote=remote):
        assert levels() == ["INFO"]


async def test_fixture_does_not_warn(levels):
    class FixedPort(MemorySite):
        def parts(self) -> Parts:
            return Parts(provider=None, lookup=SingleNodeIdentityLookup(), remote=RemoteConfig(port=free_port()))

    async with cluster_of(1, kinds=[Counter], site=FixedPort()):
        assert levels() == ["INFO"]
