"""A cluster's recorded schemas, as rows of `dbgrains_values` without a row in `dbgrains_grains`."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Final

from dbgrains.interfaces.schema_store import SCHEMA_KIND
from dbgrains.model.identity import encoded
lazy from dbgrains.backends.postgres.pool import PostgresPool

_READ: Final = "SELECT name, value FROM dbgrains_values WHERE cluster = $1 AND grain = $2"

_SET: Final = """
INSERT INTO dbgrains_values SELECT $1, $2, name, value FROM unnest($3::text[], $4::bytea[]) AS new (name, value)
ORDER BY name ON CONFLICT (cluster, grain, name) DO UPDATE SET value = excluded.value
"""
"""The order keeps members that start together from deadlocking."""

_REMOVE: Final = "DELETE FROM dbgrains_values WHERE cluster = $1 AND grain = $2 AND name = ANY($3::text[])"

_HAS_GRAINS: Final = """
SELECT EXISTS (SELECT FROM dbgrains_grains WHERE cluster = $1 AND left(grain, length($2)) = $2 AND version > 0)
"""


class PostgresSchemaStore:
    def __init__(self, pool: PostgresPool, cluster: str, grains: Callable[[str], AsyncIterator[Sequence[str]]]) -> None:
        self._grains = grains
        self._pool, self._cluster = pool, cluster
        self._key = cluster, f"{SCHEMA_KIND}/record"

    async def read(self) -> Mapping[str, bytes]:
        return {row["name"]: row["value"] for row in await self._pool.fetch(_READ, *self._key)}

    async def write(self, changes: Mapping[str, bytes | None]) -> None:
        kept = {name: value for name, value in changes.items() if value is not None}
        async with self._pool.transaction() as connection:
            await connection.execute(_SET, *self._key, list(kept), list(kept.values()))
            if removed := list(changes.keys() - kept.keys()):
                await connection.execute(_REMOVE, *self._key, removed)

    async def has_grains(self, kind: str) -> bool:
        return bool(await self._pool.fetchval(_HAS_GRAINS, self._cluster, f"{encoded(kind)}/"))

    def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        return self._grains(kind)
