"""Members that each keep the subscribers of their topics in their own memory."""

import pytest

from dbgrains import (
    Cluster,
    ConsistentHashIdentityLookup,
    InMemoryAgent,
    InMemoryProvider,
    MemorySubscriberStore,
    RemoteConfig,
    TopicMessage,
    Topics,
)
from tests.support.waiting import until

TOPICS = {f"news {number}" for number in range(20)}


def member(agent):
    return Cluster(
        "shop",
        provider=InMemoryProvider(agent),
        lookup=ConsistentHashIdentityLookup(),
        remote=RemoteConfig.bind_to_localhost(),
        extensions=[Topics(MemorySubscriberStore())],
    )


@pytest.mark.parametrize("unsubscribes", [False, True])
async def test_function_follows_moving_topics(unsubscribes):
    agent, got = InMemoryAgent(), set()

    async def receive(context):
        got.add(TopicMessage.of(context).topic)

    async def reached():
        await first.pubsub._refresh()
        got.clear()
        for topic in TOPICS:
            await first.publisher().publish(topic, "hello", wait_for="delivered")
        return set(got)

    async def have_moved():
        return await reached() == TOPICS and bool(second.pubsub._runtime.dispatchers)

    async with member(agent) as first:
        pids = {topic: await first.subscribe(topic, receive) for topic in TOPICS}
        async with member(agent) as second:
            await until(have_moved, timeout=15)
            if unsubscribes:
                for topic, pid in pids.items():
                    assert await second.unsubscribe(topic, pid)
                await until(lambda: not first.pubsub._topics_of_functions())

            assert await reached() == (set() if unsubscribes else TOPICS)
