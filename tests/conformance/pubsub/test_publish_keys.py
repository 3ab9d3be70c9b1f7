"""A persistent topic remembers the application's idempotency keys for a day, in every store."""

import asyncio
import time
import uuid
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from dbgrains import ActorSystem, Cluster, GrainError, RemoteConfig, SingleNodeIdentityLookup, Topics, TopicsConfig
from dbgrains.backends.postgres.topics import PostgresSubscriberStore
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.pubsub.engine.publish_keys import KEYS_MAX
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.util.clock import SystemClock
from tests.support.waiting import until

KEEP = {"week": timedelta(days=7), "hour": timedelta(hours=1)}


class LaterClock(SystemClock):
    def __init__(self, hours):
        self.hours = hours

    def wall(self):
        return time.time() + self.hours * 3600


@pytest.fixture(params=["memory", "redis", "postgres"])
def member(request):
    """Makes the only member of one cluster, whose clock is `hours` ahead."""
    name, memory = uuid.uuid4().hex, MemorySubscriberStore()

    def store():
        if request.param == "memory":
            return memory
        cls = RedisSubscriberStore if request.param == "redis" else PostgresSubscriberStore
        return cls(request.getfixturevalue(f"{request.param}_url"), timeout_s=20)

    @asynccontextmanager
    async def make(hours, **config):
        remote = None if request.param == "memory" else RemoteConfig.bind_to_localhost()
        topics, lookup = Topics(store(), TopicsConfig(**config), keep=KEEP), SingleNodeIdentityLookup()
        async with (
            ActorSystem(clock=LaterClock(hours)) as system,
            Cluster(name, system=system, lookup=lookup, remote=remote, extensions=[topics]) as cluster,
        ):
            yield cluster

    return make


async def publish(cluster, topic, number, message=None):
    publisher = cluster.publisher()
    result = await publisher.publish(topic, message or number, idempotency_key=f"event-{number}", timeout=60)
    return result.sequence


async def test_key_lasts_a_day_within_the_retention(member):
    async with member(hours=0) as cluster:
        for topic in KEEP:
            assert [await publish(cluster, topic, number) for number in (1, 2)] == [1, 2]

    async with member(hours=0.9) as cluster:
        assert await publish(cluster, "hour", 1) == 1

    async with member(hours=23.9) as cluster:
        assert [await publish(cluster, "week", number) for number in (3, 1, 2)] == [3, 1, 2]
        assert await publish(cluster, "hour", 2) == 3

    async with member(hours=24.1) as cluster:
        assert [await publish(cluster, "week", number) for number in (1, 3)] == [4, 3]

    async with member(hours=48) as cluster:
        assert await publish(cluster, "week", 1) == 4


async def test_old_key_rejects_another_message(member):
    async with member(hours=0) as cluster:
        await publish(cluster, "week", 1, "tea")

    async with member(hours=5) as cluster:
        with pytest.raises(GrainError, match="published as #1") as refused:
            await publish(cluster, "week", 1, "milk")

        assert refused.value.code == "idempotency_key_reused"
        assert await publish(cluster, "week", 1, "tea") == 1


async def test_key_of_a_message_that_cannot_be_compared_lasts_too(member, monkeypatch):
    monkeypatch.setattr("dbgrains.core.messaging.digest._comparable", None)
    for hours in (0, 5):
        async with member(hours) as cluster:
            assert await publish(cluster, "week", 1) == 1


@pytest.mark.gate
async def test_key_outlasts_any_number_of_later_keys(member):
    count = KEYS_MAX + 500
    async with member(hours=0) as cluster:
        for first in range(1, count, 500):
            await asyncio.gather(*(publish(cluster, "week", number) for number in range(first, first + 500)))
        assert await publish(cluster, "week", 1) == 1

    async with member(hours=12) as cluster:
        numbers = range(1, count + 2, 100)
        assert await asyncio.gather(*(publish(cluster, "week", number) for number in numbers)) == list(numbers)


@pytest.mark.gate
async def test_key_goes_with_its_message(member):
    async with member(hours=0) as cluster:
        for number in (1, 2, 3):
            await publish(cluster, "week", number)

    async with member(hours=1, kept_bytes_max=1) as cluster:

        async def is_trimmed():
            return (await anext(cluster.messages("week", start="first"))).value == 3

        await until(is_trimmed, 30)

        assert [await publish(cluster, "week", number) for number in (3, 1)] == [3, 4]
