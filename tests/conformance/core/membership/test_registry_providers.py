"""The provider suites on fakes of Consul and Kubernetes, and on the real ones with `make registries`."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dbgrains.testing.conformance.cluster_provider import ClusterProviderConformance
from dbgrains.testing.conformance.ordered_provider import OrderedProviderConformance
from dbgrains.testing.fake_consul import FakeConsul
from tests.conformance.support.provider_factories import FakeServerFactory, RealServerFactory
from tests.support.fake_kubernetes import FakeKubernetes

pytestmark = pytest.mark.slow


class OnConsul:
    @pytest.fixture
    async def provider_factory(self) -> AsyncIterator[FakeServerFactory]:
        async with FakeConsul() as server:
            yield FakeServerFactory(server)


class OnKubernetes:
    @pytest.fixture
    async def provider_factory(self, tmp_path: Path) -> AsyncIterator[FakeServerFactory]:
        async with FakeKubernetes(tmp_path) as server:
            yield FakeServerFactory(server)


class TestConsul(OnConsul, ClusterProviderConformance):
    pass


@pytest.mark.thorough
class TestOrderOfConsul(OnConsul, OrderedProviderConformance):
    pass


@pytest.mark.thorough
class TestKubernetes(OnKubernetes, ClusterProviderConformance):
    pass


@pytest.mark.thorough
class TestOrderOfKubernetes(OnKubernetes, OrderedProviderConformance):
    pass


if "CONSUL_URL" in os.environ:

    class OnRealConsul:
        @pytest.fixture
        def provider_factory(self) -> RealServerFactory:
            return RealServerFactory("consul")

    class TestRealConsul(OnRealConsul, ClusterProviderConformance):
        pass

    class TestOrderOfRealConsul(OnRealConsul, OrderedProviderConformance):
        pass


if "KUBERNETES_URL" in os.environ:

    class OnRealKubernetes:
        @pytest.fixture
        def provider_factory(self) -> RealServerFactory:
            return RealServerFactory("kubernetes")

    class TestRealKubernetes(OnRealKubernetes, ClusterProviderConformance):
        pass

    class TestOrderOfRealKubernetes(OnRealKubernetes, OrderedProviderConformance):
        pass
