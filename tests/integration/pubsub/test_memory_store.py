"""Members that each keep the subscribers of their topics in their own memory."""

from datetime import timedelta
from functools import partial

import pytest

from dbgrains import (
    PID,
    Cluster,
    ClusterConfig,
    ConsistentHashIdentityLookup,
    InMemoryAgent,
    InMemoryProvider,
    MemorySubscriberStore,
    PartitionIdentityLookup,
    Props,
    RemoteConfig,
    RequestError,
    TopicMessage,
    Topics,
    TopicsConfig,
)
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.fake_consul import FakeConsul
from tests.conformance.support.consul_site import ConsulSite
from tests.integration.support.clusters import LEASE
from tests.support.topics import MESSAGES, Chat, Collector
from tests.support.waiting import until

NEWS_TOPICS = {f"news {number}" for number in range(20)}


def member(agent):
    return Cluster(
        "shop",
        provider=InMemoryProvider(agent),
        lookup=ConsistentHashIdentityLookup(),
        remote=RemoteConfig.bind_to_localhost(),
        extensions=[Topics(MemorySubscriberStore())],
    )


@pytest.mark.slow
@pytest.mark.parametrize("unsubscribes", [False, True])
async def test_function_follows_moving_topics(unsubscribes):
    agent, got = InMemoryAgent(), set()

    async def receive(context):
        got.add(TopicMessage.of(context).topic)

    async def reached():
        await first.pubsub._upkeep.refresher.refresh()
        got.clear()
        for topic in NEWS_TOPICS:
            await first.publisher().publish(topic, "hello", wait_for="delivered")
        return set(got)

    async def have_moved():
        return await reached() == NEWS_TOPICS and bool(second.pubsub._runtime.dispatchers)

    async with member(agent) as first:
        pids = {topic: await first.subscribe(topic, receive) for topic in NEWS_TOPICS}
        async with member(agent) as second:
            await until(have_moved, timeout=15)
            if unsubscribes:
                for topic, pid in pids.items():
                    assert await second.unsubscribe(topic, pid)
                await until(lambda: not first.pubsub._topics_of_functions())

            assert await reached() == (set() if unsubscribes else NEWS_TOPICS)


TOPICS = [f"t{number}" for number in range(8)]


@pytest.mark.gate
async def test_actors_resubscribe_after_topic_moves():
    config, stores = TopicsConfig(refresh_interval_s=0.2), [MemorySubscriberStore() for _ in range(3)]
    for _ in range(50):
        await stores[2].open("an old topic of the member that leaves")
    unused = iter(stores)
    async with (
        FakeConsul() as consul,
        cluster_of(
            site=ConsulSite(consul.url, lookup=PartitionIdentityLookup),
            messages=MESSAGES,
            config=ClusterConfig(lease=LEASE),
            extensions=lambda: [Topics(next(unused), config)],
        ) as cluster,
    ):
        here, there, leaving = cluster.members
        collectors = {topic: Collector() for topic in TOPICS}
        for topic, collector in collectors.items():
            await here.subscribe(topic, collector)

        async def all_get(message: Chat) -> bool:
            for topic in TOPICS:
                try:
                    await there.publisher().publish(topic, message)
                except RequestError:  # the topic moves
                    return False
            return all(message in collector.messages for collector in collectors.values())

        await until(lambda: all_get(Chat("before")))
        await cluster.leave(leaving)

        await until(lambda: all_get(Chat("after")))


async def test_reused_actor_id_inherits_no_topics():
    store, got = MemorySubscriberStore(), []

    async def page_of_eve(context) -> None:
        got.append(context.message)

    left_by_a_killed_process = TopicSubscription(PID("local", "topic-handler-$1"))
    await store.start("shop")
    opened = await store.open("inbox/ada")
    await store.change("inbox/ada", opened.epoch, [left_by_a_killed_process], [])
    async with Cluster("shop", extensions=[Topics(store)]) as cluster:
        assert await cluster.subscribe("inbox/eve", page_of_eve) == left_by_a_killed_process.subscriber
        result = await cluster.publisher().publish("inbox/ada", "for ada only", wait_for="delivered")

    assert (result.subscribers, got) == (0, [])


@pytest.mark.parametrize("name", ["page", "page$1"])
async def test_reused_actor_name_inherits_nothing(name):
    def page(got: list) -> Props:
        return Props.from_function(lambda context: got.append(context.message), messages_only=True)

    first, second = [], []
    async with Cluster("shop", extensions=[Topics(keep={"orders": timedelta(days=1)})]) as cluster:
        root, publish = cluster.system.root, partial(cluster.publisher().publish, wait_for="delivered")
        pid = root.spawn_named(page(first), name)
        for topic in ("orders", "inbox/ada"):
            await cluster.subscribe(topic, pid)
        await publish("orders", "tea")
        await root.stop_and_wait(pid)

        await cluster.subscribe("orders", root.spawn_named(page(second), name), start="first")
        await publish("inbox/ada", "for ada only")
        await publish("orders", "milk")

    assert (first, second) == (["tea"], ["tea", "milk"])
