"""A cluster's row in `dbgrains_clusters`, which says how its members find each other. See `database_guard`."""

import uuid
from dataclasses import dataclass
from typing import Final

from dbgrains.backends.postgres.tables import CLUSTER_TABLES
lazy from dbgrains.backends.postgres.pool import PostgresPool

_COLUMNS: Final = "id, coordinator, epoch, abs(extract(epoch FROM now() - seen))::float8"

_READ: Final = f"SELECT {_COLUMNS} FROM dbgrains_clusters WHERE cluster = $1"

_CLAIM: Final = f"""
INSERT INTO dbgrains_clusters AS known VALUES ($1, $2, $3, 1, now())
ON CONFLICT (cluster) DO UPDATE SET epoch = known.epoch + 1, seen = now() WHERE known.epoch = $4 RETURNING {_COLUMNS}
"""

_RENEW: Final = "UPDATE dbgrains_clusters SET seen = now() WHERE cluster = $1 AND id = $2 AND epoch = $3 RETURNING true"


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    id: str
    """Identifies the database, whose URL may differ between members and change in a failover."""
    coordinator: str
    """What decides where grains run."""
    epoch: int
    """Increases when the cluster moves to another Redis."""
    age_s: float
    """The time since the last renewal."""

    @property
    def mark(self) -> str:
        """The value by which Redis refers to this record."""
        return f"{self.id}/{self.epoch}"


class ClusterRecords:
    """Reads and writes the record of one cluster, and inspects the data that was stored before it existed."""

    def __init__(self, pool: PostgresPool, cluster: str) -> None:
        self._pool = pool
        self._cluster = cluster

    async def open(self) -> None:
        await self._pool.add_tables(CLUSTER_TABLES)

    async def read(self) -> ClusterRecord | None:
        async with self._pool.connection() as connection:
            row = await connection.fetchrow(_READ, self._cluster)
        return ClusterRecord(*row) if row else None

    async def claim(self, coordinator: str, previous: ClusterRecord | None) -> ClusterRecord | None:
        """Create the record, or start the epoch after `previous`. Return None if another member was faster."""
        epoch = previous.epoch if previous else None
        async with self._pool.transaction() as connection:
            row = await connection.fetchrow(_CLAIM, self._cluster, uuid.uuid4().hex, coordinator, epoch)
        return ClusterRecord(*row) if row else None

    async def renew(self, record: ClusterRecord) -> bool:
        """Return False if the record has been replaced."""
        return bool(await self._pool.fetchval(_RENEW, self._cluster, record.id, record.epoch))

    async def has_rows(self, table: str) -> bool:
        async with self._pool.connection() as connection:
            if await connection.fetchval("SELECT to_regclass($1) IS NULL", table):
                return False
            return bool(await connection.fetch(f"SELECT FROM {table} WHERE cluster = $1 LIMIT 1", self._cluster))

    async def sample_token(self) -> int:
        """The largest fencing token in a sample of the grains, or 0."""
        query = "SELECT max(token) FROM (SELECT token FROM dbgrains_grains WHERE cluster = $1 LIMIT 10000) AS sample"
        return await self._pool.fetchval(query, self._cluster) or 0
