"""Run the conformance suites against the example providers and lookup."""

import sqlite3
from pathlib import Path

import pytest
from directory_provider import DirectoryProvider
from one_host_lookup import OneHostLookup
from sqlite_registry import SqliteRegistry

from dbgrains.backends.discovery.kv_provider import RegistryProvider
from dbgrains.testing import (
    ClusterProviderConformance,
    IdentityLookupConformance,
    MemorySite,
    OrderedProviderConformance,
)

pytestmark = pytest.mark.thorough  # the suites wait for registrations to expire


class SqliteProviders:
    """Creates providers that share one registry. With `save` and `restore`, the suites would also test data loss."""

    can_expire = True

    def __init__(self, path: str) -> None:
        self.path = path

    def create(self) -> RegistryProvider:
        return RegistryProvider(SqliteRegistry(self.path))

    async def evict(self, cluster: str, member_id: str) -> None:
        file = sqlite3.connect(self.path, isolation_level=None)
        file.execute("delete from entries where cluster = ? and name = ?", (cluster, member_id))
        file.close()


class TestSqliteRegistry(ClusterProviderConformance, OrderedProviderConformance):
    @pytest.fixture
    def provider_factory(self, tmp_path):
        return SqliteProviders(str(tmp_path / "members.sqlite"))


class DirectoryProviders:
    """Creates providers that share one directory."""

    can_expire = True

    def __init__(self, root: Path) -> None:
        self.root = root

    def create(self) -> DirectoryProvider:
        return DirectoryProvider(self.root)

    async def evict(self, cluster: str, member_id: str) -> None:
        (self.root / cluster / f"{member_id}.json").unlink()


class TestDirectoryProvider(ClusterProviderConformance):
    @pytest.fixture
    def provider_factory(self, tmp_path):
        return DirectoryProviders(tmp_path)


class TestOneHostLookup(IdentityLookupConformance):
    follows_strategies = False  # this lookup ignores placement strategies
    spreads = False  # and may place all grains on one member

    @pytest.fixture
    def site(self):
        return MemorySite(lookup=OneHostLookup)
