"""The identity storage suite on memory, on fakeredis, and on real servers."""

from collections.abc import AsyncIterator

import pytest

from dbgrains.testing.conformance.identity_storage import IdentityStorageConformance
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.storage_factories import Factory, FakeRedisWithHistory, MemoryFactory, ServerFactory


class TestMemory(IdentityStorageConformance):
    @pytest.fixture
    async def storage_factory(self) -> AsyncIterator[Factory]:
        factory = MemoryFactory()
        yield factory
        await factory.close()


@pytest.mark.thorough
class TestFakeRedis(IdentityStorageConformance):
    @pytest.fixture
    async def storage_factory(self, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Factory]:
        factory = FakeRedisWithHistory(monkeypatch)
        yield factory
        await factory.close()


class TestValkey(IdentityStorageConformance):
    @pytest.fixture
    async def storage_factory(self, valkey: RedisServer) -> AsyncIterator[Factory]:
        factory = ServerFactory(valkey)
        yield factory
        await factory.close()


class TestRedis(IdentityStorageConformance):
    @pytest.fixture
    async def storage_factory(self, redis_server: RedisServer) -> AsyncIterator[Factory]:
        factory = ServerFactory(redis_server)
        yield factory
        await factory.close()
