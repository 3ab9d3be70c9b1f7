"""Logs in Redis have no TTL, and the members delete the expired messages of unused topics."""

import time
import uuid

import pytest
from redis.asyncio import Redis

from dbgrains import Cluster, Topics
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.pubsub.message_log import StoredBatch
from dbgrains.pubsub.rules import Position
from tests.support.waiting import until

KEEPS = pytest.mark.parametrize("keep", [{"room/*": 3600}, {"room/1": 3600, "room/2": 3600}], ids=["prefix", "names"])


@pytest.fixture
def name() -> str:
    return uuid.uuid4().hex


@pytest.fixture
async def redis(redis_url):
    async with Redis.from_url(redis_url) as client:
        yield client


@pytest.fixture
async def store(redis_url, name):
    store = RedisSubscriberStore(redis_url, timeout_s=10)
    await store.start(name)
    yield store
    await store.stop()


def chat(redis_url, name, keep):
    return Cluster(name, extensions=[Topics(RedisSubscriberStore(redis_url, timeout_s=10), keep=keep)])


async def leave_unused(store, topic, *, ages_h):
    """Store a keyed message of each age, as an activation that has ended."""
    epoch = (await store.open(topic)).epoch
    for sequence, age_h in enumerate(ages_h, 1):
        at_ms = int((time.time() - age_h * 3600) * 1000)
        batch = StoredBatch(Position(epoch, sequence), 1, at_ms, b"", indexed_keys=[sequence.to_bytes(16)])
        await store.log.append(topic, epoch, batch, 3600)
    await store.close(topic, epoch, len(ages_h))


async def retained(store, topic):
    return [batch.last.sequence for batch in await store.log.read(topic, Position(0, 0), 1000)]


async def keys_of_logs(redis, name, topic="*"):
    return await redis.keys(f"{{dg:{name}:T:{topic}}}:[MPK]")


async def test_log_has_no_ttl(redis_url, redis, name):
    async with chat(redis_url, name, {"orders": 3600}) as cluster:
        await cluster.publisher().publish("orders", "tea", idempotency_key="one")

    assert [await redis.ttl(key) for key in await keys_of_logs(redis, name)] == [-1, -1, -1]


@KEEPS
async def test_ttl_of_0_10_0_is_removed_from_unused_log(redis_url, redis, name, store, keep):
    await leave_unused(store, "room/1", ages_h=[0])
    keys = await keys_of_logs(redis, name)
    for key in keys:
        await redis.expire(key, 3600)

    async def has_no_ttl():
        return [await redis.ttl(key) for key in keys] == [-1, -1, -1]

    async with chat(redis_url, name, keep):
        await until(has_no_ttl)


@KEEPS
@pytest.mark.parametrize("has_list", [True, False])
async def test_messages_of_unused_topics_expire(redis_url, redis, name, store, keep, has_list):
    await leave_unused(store, "dead-letters", ages_h=[8 * 24, 6 * 24])
    await leave_unused(store, "not in keep", ages_h=[3, 2])
    await leave_unused(store, "room/1", ages_h=[3, 2, 0.5, 0])
    await leave_unused(store, "room/2", ages_h=[2] * 105)
    if not has_list:  # an empty list of subscribers expires after an hour
        await redis.delete(f"{{dg:{name}:T:room%2F2}}")

    async def is_deleted():
        return not await keys_of_logs(redis, name, "room%2F2")

    async with chat(redis_url, name, keep):
        await until(is_deleted)

    assert await retained(store, "dead-letters") == [2]
    assert await retained(store, "not in keep") == [1, 2]
    assert await retained(store, "room/1") == [3, 4]


async def test_sweep_skips_reactivated_topic(store):
    await leave_unused(store, "room/1", ages_h=[3, 2])
    [unused] = [one async for one in store.log.unused(None)]
    await store.open("room/1")

    await store.log.expire("room/1", unused.epoch, int(time.time() * 1000))

    assert await retained(store, "room/1") == [1, 2]
