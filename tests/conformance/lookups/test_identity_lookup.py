"""The lookup suite: every lookup in memory, and on a real server and a fake Consul with real links as well."""

from collections.abc import AsyncIterator

import pytest

from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.testing.cluster_fixture import MemorySite, Site
from dbgrains.testing.conformance.identity_lookup import IdentityLookupConformance
from dbgrains.testing.conformance.lookup_changes import LookupChanges
from dbgrains.testing.fake_consul import FakeConsul
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.consul_site import ConsulSite
from tests.support.redis_site import RedisSite

pytestmark = pytest.mark.slow


@pytest.mark.thorough
class TestDbLookupInMemory(IdentityLookupConformance):
    @pytest.fixture
    async def site(self) -> AsyncIterator[Site]:
        yield MemorySite()


class TestDbLookupOnValkey(IdentityLookupConformance):
    @pytest.fixture
    async def site(self, valkey: RedisServer) -> AsyncIterator[Site]:
        yield RedisSite(valkey.url)


@pytest.mark.thorough
class TestConsistentHashLookup(IdentityLookupConformance):
    follows_strategies = False

    @pytest.fixture
    async def site(self) -> AsyncIterator[Site]:
        yield MemorySite(lookup=ConsistentHashIdentityLookup)


@pytest.mark.thorough
class TestPartitionLookup(IdentityLookupConformance):
    @pytest.fixture
    async def site(self) -> AsyncIterator[Site]:
        yield MemorySite(lookup=PartitionIdentityLookup)


@pytest.mark.thorough
class TestPartitionLookupThatPulls(IdentityLookupConformance):
    @pytest.fixture
    async def site(self) -> AsyncIterator[Site]:
        yield MemorySite(lookup=lambda: PartitionIdentityLookup(transfer="pull"))


@pytest.mark.thorough
class TestPartitionLookupOnValkey(IdentityLookupConformance):
    @pytest.fixture
    async def site(self, valkey: RedisServer) -> AsyncIterator[Site]:
        yield RedisSite(valkey.url, lookup=PartitionIdentityLookup)


@pytest.mark.thorough
class TestConsistentHashLookupOnValkey(LookupChanges):
    """What differs from lists in memory is how members come and go."""

    @pytest.fixture
    async def site(self, valkey: RedisServer) -> AsyncIterator[Site]:
        yield RedisSite(valkey.url, lookup=ConsistentHashIdentityLookup)


@pytest.mark.thorough
class TestPartitionLookupOnConsul(LookupChanges):
    @pytest.fixture
    async def site(self) -> AsyncIterator[Site]:
        async with FakeConsul() as consul:
            yield ConsulSite(consul.url, lookup=PartitionIdentityLookup)


@pytest.mark.thorough
class TestConsistentHashLookupOnConsul(LookupChanges):
    @pytest.fixture
    async def site(self) -> AsyncIterator[Site]:
        async with FakeConsul() as consul:
            yield ConsulSite(consul.url, lookup=ConsistentHashIdentityLookup)
