"""The provider suites on PostgreSQL."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from dbgrains import PostgresProvider
from dbgrains.testing.conformance.cluster_provider import ClusterProviderConformance
from dbgrains.testing.conformance.ordered_provider import OrderedProviderConformance
from dbgrains.testing.postgres_server import PostgresServer, binaries

asyncpg = pytest.importorskip("asyncpg")

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")]


class PostgresProviders:
    can_expire = True

    def __init__(self, dsn: str, connection: Any) -> None:
        self._dsn = dsn
        self._connection = connection

    def create(self) -> PostgresProvider:
        return PostgresProvider(self._dsn)

    async def evict(self, cluster: str, member_id: str) -> None:
        statement = "DELETE FROM dbgrains_members WHERE cluster = $1 AND name = $2"
        await self._connection.execute(statement, cluster, member_id)

    async def save(self, cluster: str) -> Any:
        return await self._connection.fetch("SELECT * FROM dbgrains_members WHERE cluster = $1", cluster)

    async def restore(self, cluster: str, picture: Any) -> None:
        async with self._connection.transaction():
            await self._connection.execute("LOCK dbgrains_members")
            await self._connection.execute("DELETE FROM dbgrains_members WHERE cluster = $1", cluster)
            await self._connection.executemany("INSERT INTO dbgrains_members VALUES ($1, $2, $3, $4)", picture or [])


@pytest.fixture(scope="module")
def dsn() -> Iterator[str]:
    with PostgresServer() as server:
        yield server.dsn


class TestPostgres(ClusterProviderConformance, OrderedProviderConformance):
    @pytest.fixture
    async def provider_factory(self, dsn: str) -> AsyncIterator[PostgresProviders]:
        connection = await asyncpg.connect(dsn)
        yield PostgresProviders(dsn, connection)
        await connection.close()
