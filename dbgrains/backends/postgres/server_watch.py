"""ServerWatch: signals possible data loss when PostgreSQL has restarted, or another server has replaced it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dbgrains.core.cluster.data_loss import POSSIBLE_DATA_LOSS
from dbgrains.core.cluster.health import MemberNotice
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError
from dbgrains.logger import get_logger
from dbgrains.util.tasks import TaskSet

if TYPE_CHECKING:
    from dbgrains.backends.postgres.pool import PostgresPool
    from dbgrains.core.cluster.cluster import CoreCluster

POLL_S: Final = 1.0

log = get_logger(__name__)


class ServerWatch:
    """Polls the server's start time. Checking new connections is not enough: those to a pooler outlive a failover."""

    def __init__(self, pool: PostgresPool, cluster: CoreCluster) -> None:
        self._pool = pool
        self._cluster = cluster

    async def start(self) -> None:
        """Watch until the cluster shuts down."""
        tasks = TaskSet(log, "failed to watch the PostgreSQL server")
        tasks.spawn(self._watch(await self._start_time()), "dbgrains postgres server")
        internals(self._cluster).hooks.on_close.append(tasks.close)

    async def _watch(self, known: object) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            with suppress(DbgrainsError):  # the stores report outages
                if (found := await self._start_time()) != known:
                    known = found
                    text = "PostgreSQL has restarted or was replaced; checking for lost writes"
                    self._cluster.system.event_stream.publish(MemberNotice(POSSIBLE_DATA_LOSS, text))

    async def _start_time(self) -> object:
        async with self._pool.connection() as connection:
            return await connection.fetchval("SELECT pg_postmaster_start_time()")
