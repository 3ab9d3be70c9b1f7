"""Clusters that were given a name, kinds, and at most the address of a Redis."""

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    Grain,
    MemoryReminderStore,
    NoMemberForKindError,
    PartitionIdentityLookup,
    Reminders,
    SeedProvider,
    State,
    Topics,
    TopicsConfig,
)
from dbgrains.backends.memory.membership import InMemoryProvider
from dbgrains.testing.redis_server import RedisServer
from tests.support.waiting import until


class Counter(Grain, transactional=False):
    state = State(int, default=0)

    async def increment(self) -> int:
        await self.state.save(self.state.value + 1)
        return self.state.value

    async def place(self) -> str:
        return self.context.system.id


async def test_minimal_cluster_is_local_with_topics():
    heard: list[object] = []

    async def hear(context) -> None:
        heard.append(context.message)

    async with Cluster("shop", kinds=[Counter]) as cluster:
        counter = cluster.grain(Counter, "clicks")
        await cluster.subscribe("news", hear)
        await cluster.publisher().publish("news", "open", wait_for="delivered")

        assert [await counter.increment(), await counter.increment()] == [1, 2]
    assert heard == ["open"]


@pytest.mark.gate
async def test_unhosted_kind_is_explained(server: RedisServer):
    class Cart(Grain):
        async def add(self) -> int:
            return 1

    async with Cluster("shop", redis=server.url, client=True) as client:
        with pytest.raises(NoMemberForKindError, match="Start a member first"):
            await client.grain(Cart, "ada", timeout=0.3).add()
    async with Cluster("shop", kinds=[Counter]) as cluster:
        with pytest.raises(NoMemberForKindError, match="Add its class"):
            await cluster.grain(Cart, "ada", timeout=0.3).add()


@pytest.mark.slow
async def test_redis_url_shares_grains_and_topics(server: RedisServer):
    config = ClusterConfig.for_tests()
    first = Cluster("shop", kinds=[Counter], redis=server.url, config=config)
    second = Cluster("shop", kinds=[Counter], redis=server.url, config=config)
    heard: list[object] = []

    async def hear(context) -> None:
        heard.append(context.message)

    async with first, second, Cluster("shop", redis=server.url, client=True, config=config) as client:
        await until(lambda: len(client.member_list.members) == 2)
        counters = [client.grain(Counter, f"clicks-{number}") for number in range(20)]

        assert [await counter.increment() for counter in counters] == [1] * 20
        assert {await counter.place() for counter in counters} == {first.member_id, second.member_id}
        await second.subscribe("news", hear)
        await first.publisher().publish("news", "open", wait_for="delivered")
        assert heard == ["open"]

    async with Cluster("shop", kinds=[Counter], redis=server.url, config=config) as later:
        assert await later.grain(Counter, "clicks-0").increment() == 2


@pytest.mark.slow
async def test_topics_default_to_cluster_redis(server: RedisServer):
    topics, config = Topics(config=TopicsConfig(deliveries_max=3)), ClusterConfig.for_tests()

    async with Cluster("settings", redis=server.url, extensions=[topics], config=config) as cluster:
        result = await cluster.publisher().publish("news", "open")

    assert result.accepted == 1


def test_explicit_components_are_unchanged():
    provider, lookup, topics = InMemoryProvider(), PartitionIdentityLookup(), Topics()

    reminders = Reminders(MemoryReminderStore())
    cluster = Cluster(
        "shop", redis="redis://localhost", provider=provider, lookup=lookup, extensions=[topics, reminders]
    )

    assert (cluster.provider, cluster.lookup, list(cluster.extensions)) == (provider, lookup, [topics, reminders])


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"redis": 6379}, "redis: got an object of type int; expected text"),
        ({"redis": "localhost"}, "expected redis://"),
        ({"provider": InMemoryProvider()}, "got a provider and no lookup.*PartitionIdentityLookup\\(\\)"),
        ({"client": True}, "a client needs a provider"),
    ],
)
def test_invalid_arguments_are_named(wrong, told):
    with pytest.raises(ConfigError, match=told):
        Cluster("shop", **wrong)


def test_unordered_provider_needs_leases_or_a_chosen_lookup():
    options = {"postgres": "postgresql://localhost/shop", "provider": SeedProvider("127.0.0.1:7000")}

    with pytest.raises(ConfigError, match=r"SeedProvider does not order.*lookup=PartitionIdentityLookup\(\)"):
        Cluster("shop", **options)
    for accepted in ({"lookup": PartitionIdentityLookup()}, {"redis": "redis://localhost"}, {"client": True}):
        assert Cluster("shop", **options, **accepted).provider is options["provider"]
