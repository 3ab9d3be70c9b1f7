"""The reminder store suite in memory and on real servers."""

import asyncio
from collections.abc import Iterator
from functools import partial

import pytest

from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.store import Place, latest_us
from dbgrains.model.identity import shard_of
from dbgrains.testing.conformance.reminder_store import MakeStore, ReminderStoreSuite
from dbgrains.testing.redis_server import RedisServer
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.waiting import until

TIMEOUT_S = 10.0


class BuiltInSuite(ReminderStoreSuite):
    async def test_reading_resumes_after_an_entry_that_is_gone(self, store):
        grains = [grain for number in range(400) if shard_of(grain := f"cart/{number}", store.queues) == 0][:14]
        keys = [(grain, name) for grain in grains for name in ("a", "a b", "é")]
        due_us = await latest_us(store, grains[0]) + 1_000_000
        await asyncio.gather(*(store.set(*key, "{}", due_us=due_us, delay_us=0, keep=False) for key in keys))

        async def due_after(last):
            return [(entry.grain, entry.name) for _, entry in (await store.due(0, Place(due_us, last), 100)).due]

        listed = await until(partial(due_after, None))
        assert listed == sorted(keys, key=lambda key: store.rank_of(*key))
        for index in (0, 17, len(keys) - 1):
            await store.cancel(*listed[index])
            assert await due_after(listed[index]) == listed[index + 1 :]
        found = await store._get_entries(0, listed[:3])
        assert {(entry.grain, entry.name) for entry in found} == set(listed[1:3])


class TestMemory(BuiltInSuite):
    @pytest.fixture
    def make_store(self) -> MakeStore:
        store = MemoryReminderStore()
        return lambda: store


class TestMemoryDatabase(ReminderStoreSuite):
    @pytest.fixture
    def make_store(self) -> MakeStore:
        storage = MemoryIdentityStorage()
        return storage.reminder_store


class TestValkey(ReminderStoreSuite):
    @pytest.fixture
    def make_store(self, valkey: RedisServer) -> MakeStore:
        return lambda: RedisReminderStore(valkey.url, timeout_s=TIMEOUT_S)


class TestRedis(BuiltInSuite):
    @pytest.fixture
    def make_store(self, redis_server: RedisServer) -> MakeStore:
        return lambda: RedisReminderStore(redis_server.url, shards=3, timeout_s=TIMEOUT_S)


@pytest.fixture(scope="module")
def sentinel_servers() -> Iterator[SentinelServers]:
    with SentinelServers() as servers:
        yield servers


@pytest.mark.slow
class TestRedisCluster(ReminderStoreSuite):
    @pytest.fixture
    def make_store(self, cluster_servers: ClusterServers) -> MakeStore:
        return lambda: RedisReminderStore(cluster_servers.url, shards=20, timeout_s=TIMEOUT_S)


@pytest.mark.thorough
class TestSentinels(ReminderStoreSuite):
    @pytest.fixture
    def make_store(self, sentinel_servers: SentinelServers) -> MakeStore:
        return lambda: RedisReminderStore(sentinel_servers.url, timeout_s=TIMEOUT_S)
