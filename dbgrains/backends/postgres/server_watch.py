"""ServerWatch: signals possible data loss when PostgreSQL has restarted, or was replaced or restored from a backup."""

import asyncio
from contextlib import suppress
from typing import Final

from dbgrains.backends.postgres.tables import STATE_TABLES
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.data_loss import POSSIBLE_DATA_LOSS
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.notice import MemberNotice
from dbgrains.errors import DbgrainsError
from dbgrains.logs.logger import get_logger
lazy from dbgrains.backends.postgres.pool import PostgresPool
lazy from dbgrains.core.cluster.cluster import CoreCluster

POLL_S: Final = 1.0

_FINGERPRINT: Final = f"""
SELECT pg_postmaster_start_time(), (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())), ARRAY(
    SELECT oid::bigint FROM pg_constraint
    WHERE contype = 'p' AND conrelid IN ({", ".join(f"to_regclass('{name}')" for name in STATE_TABLES)}) ORDER BY oid
)::text
"""
"""Changes if the server restarts, or if the database or its tables are recreated. It waits for no lock, and
does not read `pg_database`, which shared servers may hide.

The primary keys stand for their tables, because a restore creates them only after it has loaded the rows. Their OIDs
survive VACUUM FULL, REINDEX and pg_repack, which replace only files and indexes.
"""

log = get_logger(__name__)


class ServerWatch:
    """Polls a fingerprint. Checking new connections is not enough: those to a pooler outlive a failover."""

    def __init__(self, pool: PostgresPool, cluster: CoreCluster) -> None:
        self._pool = pool
        self._cluster = cluster

    async def start(self) -> None:
        """Watch until the cluster shuts down."""
        tasks = TaskSet(log, "failed to watch the PostgreSQL server")
        tasks.spawn(self._watch(await self._fingerprint()), "dbgrains postgres server")
        internals(self._cluster).hooks.on_close.append(tasks.close)

    async def _watch(self, known: object) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            with suppress(DbgrainsError):  # the stores report outages
                if (found := await self._fingerprint()) != known:
                    known = found
                    text = "PostgreSQL has restarted or was replaced or restored; checking for lost writes"
                    self._cluster.system.event_stream.publish(MemberNotice(POSSIBLE_DATA_LOSS, text))

    async def _fingerprint(self) -> object:
        async with self._pool.connection() as connection:
            return await connection.fetchrow(_FINGERPRINT)
