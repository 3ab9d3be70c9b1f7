"""Members that each keep the subscribers of their topics in their own memory."""

from dbgrains import (
    Cluster,
    ConsistentHashIdentityLookup,
    InMemoryAgent,
    InMemoryProvider,
    MemorySubscriberStore,
    RemoteConfig,
    TopicMessage,
    Topics,
    TopicsConfig,
)
from tests.waiting import until


async def test_a_function_is_subscribed_again_to_the_topics_that_have_moved_to_a_new_member():
    agent, topics, got = InMemoryAgent(), {f"news {number}" for number in range(20)}, set()

    def member():
        return Cluster(
            "shop",
            provider=InMemoryProvider(agent),
            lookup=ConsistentHashIdentityLookup(),
            remote=RemoteConfig.bind_to_localhost(),
            extensions=[Topics(MemorySubscriberStore(), TopicsConfig(refresh_interval_s=0.2))],
        )

    async def receive(context):
        got.add(TopicMessage.of(context).topic)

    async def all_arrive():
        got.clear()
        for topic in topics:
            await first.publisher().publish(topic, "hello", wait_for="delivered")
        return got == topics and bool(second.pubsub._runtime.fan_outs)

    async with member() as first:
        for topic in topics:
            await first.subscribe(topic, receive)
        async with member() as second:
            await until(all_arrive, timeout=15)
