"""The message log suite in memory and on real servers."""

import pytest

from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.conformance.message_log import MakeStore, MessageLogSuite
from dbgrains.testing.redis_server import RedisServer
from tests.support.redis_deployments import ClusterServers

TIMEOUT_S = 10.0


class TestMemory(MessageLogSuite):
    @pytest.fixture
    def make_store(self) -> MakeStore:
        store = MemorySubscriberStore()
        return lambda: store


class TestValkey(MessageLogSuite):
    @pytest.fixture
    def make_store(self, valkey: RedisServer) -> MakeStore:
        return lambda: RedisSubscriberStore(valkey.url, timeout_s=TIMEOUT_S)


@pytest.mark.slow
class TestRedisCluster(MessageLogSuite):
    @pytest.fixture
    def make_store(self, cluster_servers: ClusterServers) -> MakeStore:
        return lambda: RedisSubscriberStore(cluster_servers.url, timeout_s=TIMEOUT_S)


class TestRedis(MessageLogSuite):
    @pytest.fixture
    def make_store(self, redis_server: RedisServer) -> MakeStore:
        return lambda: RedisSubscriberStore(redis_server.url, timeout_s=TIMEOUT_S)
