"""DatabaseHealth: whether the databases of a member accept writes, for metrics, `/readyz` and `dbgrains doctor`.

Lease renewals show neither a PostgreSQL outage nor a missing replica, and failed writes show them only while there is
traffic. So the stores are checked directly. Checks run on demand, one round at a time, and their results are cached.
"""

import asyncio
from collections.abc import Sequence
from math import inf
from typing import Final

from dbgrains.concurrency.reading_timeout import ReadingTimeout
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.capabilities import storage_of
from dbgrains.interfaces.database_check import CheckedStore, DatabaseCheck
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.logs.logger import get_logger
from dbgrains.management.member.messages import DatabaseReport, DatabaseStatus
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.runtime import ReminderRuntime
lazy from dbgrains.pubsub.topics import Topics

CACHE_S: Final = 3.0

TIMEOUT_S: Final = 3.0

DATABASES: Final[Slot[DatabaseHealth]] = Slot("database health")

log = get_logger(__name__)


def install_database_health(cluster: CoreCluster) -> None:
    health = DatabaseHealth(cluster)
    DATABASES.fill(cluster, health)
    internals(cluster).hooks.on_close.append(health.close)


class DatabaseHealth:
    """The status of each database of a running member. Other processes have none."""

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster
        self._tasks = TaskSet(log, "database check failed")
        self._statuses: Sequence[DatabaseStatus] = ()
        self._expires_at = -inf

    def latest(self) -> Sequence[DatabaseStatus]:
        """The last results, without waiting. Starts a refresh if they have expired."""
        cluster = self._cluster
        if cluster.is_client or cluster.state is not ClusterState.RUNNING:
            return ()
        needs_refresh = not self._tasks and cluster.system.now() >= self._expires_at
        checks = checks_of(cluster) if needs_refresh else []
        if checks:
            self._tasks.spawn(self._refresh(checks), "dbgrains database health")
        return self._statuses

    async def current(self, wait_s: float = inf) -> Sequence[DatabaseStatus]:
        """Like `latest`, but wait up to `wait_s` for the refresh. Safe to call on any event loop."""
        if (loop := self._cluster.system.loop_elsewhere) is not None:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.current(wait_s), loop))
        self.latest()
        await self._tasks.idle(wait_s)
        return self.latest()

    async def report(self) -> DatabaseReport:
        statuses = list(await self.current())
        kinds = internals(self._cluster).hosted_kinds.values()
        return DatabaseReport(statuses, {kind.name: count for kind in kinds if (count := kind.failed_writes["lost"])})

    async def close(self) -> None:
        await self._tasks.close()

    async def _refresh(self, checks: Sequence[DatabaseCheck]) -> None:
        try:
            self._statuses = await run_checks(checks, TIMEOUT_S)
        finally:
            self._expires_at = self._cluster.system.now() + CACHE_S


def checks_of(cluster: CoreCluster) -> list[DatabaseCheck]:
    stores: list[object] = [storage_of(cluster.lookup), cluster.states]
    stores += [extension._store for extension in cluster.extensions if isinstance(extension, Topics)]
    if isinstance(reminders := REMINDERS.get(cluster), ReminderRuntime):
        stores.append(reminders._store)
    return [store.database_check() for store in stores if isinstance(store, CheckedStore)]


async def run_checks(checks: Sequence[DatabaseCheck], timeout_s: float) -> list[DatabaseStatus]:
    """Return one status per database: the worst among its stores."""
    statuses = await asyncio.gather(*(_run(check, timeout_s) for check in checks))
    worst_last = sorted(statuses, key=lambda status: (status.error, status.warning, status.memory_ratio))
    return list({status.database: status for status in worst_last}.values())


async def _run(check: DatabaseCheck, timeout_s: float) -> DatabaseStatus:
    try:
        async with ReadingTimeout(asyncio.get_running_loop().time() + timeout_s):
            warning = await check.run() or ""
            ratio = 0.0 if check.memory_ratio is None else await check.memory_ratio()
            return DatabaseStatus(check.database, warning=warning, memory_ratio=ratio)
    except DbgrainsError as error:
        return DatabaseStatus(check.database, error=str(error))
    except TimeoutError:
        return DatabaseStatus(check.database, error=f"{check.database}: no response within {timeout_s:g} s")
