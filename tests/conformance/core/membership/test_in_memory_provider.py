"""The provider suite, over the in-memory provider."""

import pytest

from dbgrains.testing.conformance.cluster_provider import ClusterProviderConformance
from tests.conformance.support.provider_factories import MemoryProviderFactory


class TestInMemoryProvider(ClusterProviderConformance):
    @pytest.fixture
    async def provider_factory(self) -> MemoryProviderFactory:
        return MemoryProviderFactory()
