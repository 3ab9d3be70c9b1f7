"""The subscriber store suite in memory and on real servers."""

import pytest
from redis.asyncio import Redis

from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.model.identity import ClusterIdentity
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.testing.conformance.subscriber_store import MakeStore, SubscriberStoreSuite
from dbgrains.testing.redis_server import RedisServer

TIMEOUT_S = 10.0


class TestMemory(SubscriberStoreSuite):
    @pytest.fixture
    def make_store(self) -> MakeStore:
        store = MemorySubscriberStore()
        return lambda: store


class TestValkey(SubscriberStoreSuite):
    @pytest.fixture
    def make_store(self, valkey: RedisServer) -> MakeStore:
        return lambda: RedisSubscriberStore(valkey.url, timeout_s=TIMEOUT_S)


async def test_empty_list_expires(valkey: RedisServer):
    store = RedisSubscriberStore(valkey.url, timeout_s=TIMEOUT_S)
    await store.start("cluster")
    async with Redis.from_url(valkey.url) as client:
        for topic, subscriptions in (("empty", []), ("full", [TopicSubscription(ClusterIdentity("user", "42"))])):
            opened = await store.open(topic)
            await store.change(topic, opened.epoch, subscriptions, [])
            await store.close(topic, opened.epoch, 17)
        keys = {topic: f"{{dg:cluster:T:{topic}}}" for topic in ("empty", "full")}

        assert 0 < await client.ttl(keys["empty"]) <= 3600
        assert await client.ttl(keys["full"]) == -1
        await store.open("empty")
        assert await client.ttl(keys["empty"]) == -1
    await store.stop()


async def test_new_subscriber_cancels_expiry(valkey: RedisServer):
    store = RedisSubscriberStore(valkey.url, timeout_s=TIMEOUT_S)
    await store.start("cluster")
    opened = await store.open("late")
    await store.close("late", opened.epoch, 0)

    await store.change("late", opened.epoch, [TopicSubscription(ClusterIdentity("user", "42"))], [])

    async with Redis.from_url(valkey.url) as client:
        assert await client.ttl("{dg:cluster:T:late}") == -1
    await store.stop()


class TestRedis(SubscriberStoreSuite):
    @pytest.fixture
    def make_store(self, redis_server: RedisServer) -> MakeStore:
        return lambda: RedisSubscriberStore(redis_server.url, timeout_s=TIMEOUT_S)
