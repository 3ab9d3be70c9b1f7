"""The advisory locks of the reminder queues, and statements that take one and write without another round trip.

A queue is read with a forward-only cursor. Transactions can commit out of order, so a slow one could insert a reminder
behind the cursor, where it would be missed. To prevent that, a writer takes the queue's lock and only then reads the
clock. Batches of writes and of new jobs share the lock. All other statements take it exclusively.
"""

import zlib
from collections.abc import Sequence
from typing import Final

lazy from asyncpg import Record

from dbgrains.backends.postgres.errors import is_lock_timeout, may_be_committed
from dbgrains.backends.postgres.pool import IDLE_S, PostgresPool
from dbgrains.errors import StateError, StorageUnavailableError
from dbgrains.jobs.queue.store import QUEUES_MIN
from dbgrains.jobs.queue.store_clock import StoreClock
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US
from dbgrains.model.identity import shard_of
lazy from dbgrains.backends.postgres.cluster_database import ClusterDatabase
lazy from dbgrains.backends.postgres.driver import Connection

QUEUES: Final = QUEUES_MIN
"""Part of the stored format: each row holds its queue number."""

NOW: Final = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint"

SHORT_LOCK_TIMEOUT: Final = "100ms"
"""For a batch whose items can be retried separately. It is far below the server's default `deadlock_timeout`."""

EXCLUSIVE: Final = "pg_advisory_xact_lock($3, queue) IS NOT NULL"
EXCLUSIVE_IF_FREE: Final = "pg_try_advisory_xact_lock($3, queue)"
SHARED: Final = "pg_advisory_xact_lock_shared($3, queue) IS NOT NULL"
SHARED_IF_FREE: Final = "pg_try_advisory_xact_lock_shared($3, queue)"


def queue_of(grain: str) -> int:
    return shard_of(grain, QUEUES)


def queue_lock(cluster: str, queue: int) -> tuple[int, int]:
    """The two keys of a queue's advisory lock."""
    return zlib.crc32(f"dbgrains reminders of {cluster}".encode()) - 2**31, queue


def lock_timeout_of(pool: PostgresPool) -> str:
    """The server must time out before the client, or the outcome of a statement would be unknown."""
    return f"{min(0.8 * pool.timeout_s, IDLE_S / 2)}s"


def locking(lock: str, steps: str) -> str:
    """A statement for `QueueStatements`. Its `steps` define `result`, and have the cluster in $1 and arguments from $7.

    Each step must read `clock`, which has the time and the locked `queues`. It is empty after the deadline.
    """
    return f"""
    WITH locked (queues) AS MATERIALIZED (
        SELECT array_agg(queue) FROM unnest((SELECT $4::int[])) AS queue
        WHERE (SELECT set_config('lock_timeout', $2, true)) IS NOT NULL AND {lock}
    ), server (server_us, queues) AS MATERIALIZED ({NOW}, queues FROM locked),
    clock (now_us, queues) AS MATERIALIZED (SELECT server_us + $5, queues FROM server WHERE server_us < $6),
    {steps} SELECT server_us, result.* FROM server LEFT JOIN result ON true"""


class QueueStatements:
    """Runs `locking` statements.

    No fencing token protects them. So each has a deadline instead: a request that reaches the server after its caller
    has timed out changes nothing.
    """

    def __init__(self, database: ClusterDatabase, clock: StoreClock) -> None:
        self._database = database
        self._pool = database.pool
        self._clock = clock

    async def execute(self, sql: str, queue: int, arguments: Sequence[object] = ()) -> None:
        """Run a statement on one queue. It gets a transaction if it needs another isolation level, or was late."""
        timeout = lock_timeout_of(self._pool)
        if self._pool.reads_committed:
            async with self._pool.connection() as connection:
                if await self._fetch(connection, sql, [queue], arguments, lock_timeout=timeout):
                    return
        async with self._pool.transaction() as connection:
            await connection.execute(sql, *self._lock_arguments([queue], timeout, NEVER_US), *arguments)

    async def try_batch(
        self, connection: Connection, sql: str, queues: Sequence[int], arguments: Sequence[object] = ()
    ) -> Sequence[Record]:
        """One bad or blocked item rolls back a batch, but must not fail the others. No rows are returned then."""
        try:
            return await self._fetch(connection, sql, queues, arguments, lock_timeout=SHORT_LOCK_TIMEOUT)
        except StateError:
            return ()
        except StorageUnavailableError as error:
            if is_lock_timeout(error):
                return ()
            raise

    async def _fetch(
        self, connection: Connection, sql: str, queues: Sequence[int], arguments: Sequence[object], *, lock_timeout: str
    ) -> Sequence[Record]:
        """Return the rows of `result`, or one of NULLs. Empty if it was late, as after a jump of the server's clock."""
        deadline_us = self._clock.now_us + round(self._pool.timeout_s * SECOND_US)
        record_reply = self._clock.begin_request()
        is_autocommit = not connection.is_in_transaction()
        try:
            with self._pool.translated(connection):
                rows = await connection.fetch(sql, *self._lock_arguments(queues, lock_timeout, deadline_us), *arguments)
        except StorageUnavailableError as error:
            error.was_sent = is_autocommit and may_be_committed(error)
            raise
        record_reply(server_us := rows[0]["server_us"])
        return rows if server_us < deadline_us else ()

    def _lock_arguments(self, queues: Sequence[int], lock_timeout: str, deadline_us: int) -> tuple[object, ...]:
        cluster = self._database.cluster
        cluster_key, _ = queue_lock(cluster, 0)
        return cluster, lock_timeout, cluster_key, queues, self._database.passed_us, deadline_us
