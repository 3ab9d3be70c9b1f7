"""The warning for a cluster that looks like a deployment, but stores its state in memory."""

import logging

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    InMemoryAgent,
    InMemoryProvider,
    RemoteConfig,
    SingleNodeIdentityLookup,
    State,
    SyncCluster,
)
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
        urls = {"redis": redis.url} if has_redis else {}
        async with Cluster("shop", kinds=[Counter], lookup=SingleNodeIdentityLookup(), **urls) as cluster:
            await cluster.grain(Counter, "a").add()

    assert levels() == ["WARNING" if has_redis else "INFO"]


async def test_omitted_database_means_memory(levels):
    async with Cluster("shop", kinds=[Counter, OtherCounter], remote=RemoteConfig(port=0)) as cluster:
        assert [await cluster.grain(kind, "a").add() for kind in (Counter, OtherCounter, Counter)] == [1, 1, 2]

    assert levels() == ["INFO"]


@pytest.mark.parametrize("cls", [Cluster, SyncCluster])
@pytest.mark.parametrize("urls", [{"redis": None}, {"postgres": None}, {"redis": None, "postgres": None}])
def test_missing_url_is_refused(cls, urls):
    with pytest.raises(ConfigError, match=f"got {'=None and '.join(urls)}=None.*environment variable"):
        cls("shop", kinds=[Counter], **urls)


@pytest.mark.parametrize(("has_port", "advertised_host"), [(True, None), (False, "localhost")])
async def test_fixed_address_without_database_is_refused(has_port, advertised_host):
    remote = RemoteConfig(port=free_port() if has_port else 0, advertised_host=advertised_host)

    with pytest.raises(ConfigError, match="fixed port or an advertised host, but no database"):
        async with Cluster("shop", kinds=[Counter], remote=remote):
            pass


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
