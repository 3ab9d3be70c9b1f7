"""The provider suite on Redis: fakeredis, an embedded Valkey and each Redis."""

import pytest

from dbgrains.testing.conformance.cluster_provider import ClusterProviderConformance
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.provider_factories import FakeProviderFactory, ServerProviderFactory


@pytest.mark.thorough
class TestFakeRedis(ClusterProviderConformance):
    @pytest.fixture
    def provider_factory(self) -> FakeProviderFactory:
        return FakeProviderFactory()


@pytest.mark.gate
class TestValkey(ClusterProviderConformance):
    @pytest.fixture
    def provider_factory(self, valkey: RedisServer) -> ServerProviderFactory:
        return ServerProviderFactory(valkey)


class TestRedis(ClusterProviderConformance):
    @pytest.fixture
    def provider_factory(self, redis_server: RedisServer) -> ServerProviderFactory:
        return ServerProviderFactory(redis_server)
