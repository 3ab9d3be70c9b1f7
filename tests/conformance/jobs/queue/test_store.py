"""The reminder store suite in memory and on real servers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.testing.conformance.reminder_store import MakeStore, ReminderStoreSuite
from dbgrains.testing.redis_deployments import ClusterServers, SentinelServers
from dbgrains.testing.redis_server import RedisServer

TIMEOUT_S = 10.0


class TestMemory(ReminderStoreSuite):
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


class TestRedis(ReminderStoreSuite):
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
