"""The backends of the conformance suites for cluster providers."""

import asyncio
from copy import deepcopy
from typing import Any

import fakeredis

from dbgrains.backends.memory.membership import InMemoryAgent, InMemoryProvider
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.interfaces.plugins import ClusterProvider
from dbgrains.testing.fake_server import FakeServer
from dbgrains.testing.redis_server import RedisServer
from tests.long.registries.member import provider_of, registry_of
from tests.support.redis_servers import fake_server


def row_key(cluster: str) -> str:
    """Where the rows of a cluster's members are."""
    return f"{{dg:{cluster}:members}}:R"


def history_key(cluster: str) -> str:
    """The key of the membership list's metadata."""
    return f"{{dg:{cluster}:members}}:M"


class MemoryProviderFactory:
    can_expire = False

    def __init__(self) -> None:
        self.agent = InMemoryAgent()

    def create(self) -> ClusterProvider:
        return InMemoryProvider(self.agent)

    async def evict(self, cluster: str, member_id: str) -> None:
        self.agent.evict(cluster, member_id)


class FakeProviderFactory:
    can_expire = True

    def __init__(self) -> None:
        self.server = fake_server()

    def client(self) -> fakeredis.FakeAsyncRedis:
        return fakeredis.FakeAsyncRedis(server=self.server)

    def create(self) -> ClusterProvider:
        return RedisProvider("redis://fake", client_factory=self.client)

    async def evict(self, cluster: str, member_id: str) -> None:
        client = self.client()
        assert await client.hdel(row_key(cluster), member_id) == 1
        await client.aclose()


class ServerProviderFactory:
    can_expire = True

    def __init__(self, server: RedisServer) -> None:
        self.server = server

    def create(self) -> ClusterProvider:
        return RedisProvider(self.server.url)

    async def evict(self, cluster: str, member_id: str) -> None:
        assert await asyncio.to_thread(self.server.reply_to, "HDEL", row_key(cluster), member_id) == 1

    async def save(self, cluster: str) -> dict[str, list[str]]:
        keys = history_key(cluster), row_key(cluster)
        return {key: await asyncio.to_thread(self.server.reply_to, "HGETALL", key) for key in keys}

    async def restore(self, cluster: str, picture: dict[str, list[str]] | None) -> None:
        """In one step, as the data of another process: restarting the server would disturb other tests."""
        script = "redis.call('DEL', KEYS[1], KEYS[2]) "
        words: list[str] = []
        for number, fields in enumerate((picture or {}).values(), 1):
            words += fields
            first = len(words) - len(fields) + 1
            script += f"redis.call('HSET', KEYS[{number}], unpack(ARGV, {first}, {len(words)})) "
        script += "if ARGV[1] then redis.call('HSET', KEYS[1], 'rid', 'another') end"
        keys = history_key(cluster), row_key(cluster)
        await asyncio.to_thread(self.server.reply_to, "EVAL", script, "2", *keys, *words)


class FakeServerFactory:
    can_expire = True

    def __init__(self, server: FakeServer) -> None:
        self.server = server

    def create(self) -> ClusterProvider:
        return self.server.provider()

    async def evict(self, cluster: str, member_id: str) -> None:
        self.server.evict(cluster, member_id)

    async def save(self, cluster: str) -> dict[str, Any]:
        return deepcopy(self.server.entries)

    async def restore(self, cluster: str, picture: dict[str, Any] | None) -> None:
        self.server.entries.clear()
        self.server.entries.update(picture or {})


class RealServerFactory:
    """Providers over a real registry, which the environment names."""

    can_expire = True

    def __init__(self, name: str) -> None:
        self._name = name

    def create(self) -> ClusterProvider:
        return provider_of(self._name)

    async def evict(self, cluster: str, member_id: str) -> None:
        registry = registry_of(self._name)
        await registry.open(cluster, 5.0)
        try:
            while not await registry.delete(member_id, (await registry.read())[member_id].version):
                pass  # it was renewed concurrently
        finally:
            await registry.close()
