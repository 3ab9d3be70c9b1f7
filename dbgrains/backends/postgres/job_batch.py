"""Jobs that are stored concurrently, outside the transactions of grains, share one statement.

As in `batch`, a locked queue delays only its own jobs, and a job that the statement cannot store is stored alone.

Unlike there, the COMMIT is a separate request. A save in doubt is settled by its version, but a job that is missing
may have run already. So a connection that is lost before the COMMIT must store nothing, which lets callers retry.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

lazy from asyncpg import Record

from dbgrains.backends.group_commit import Batch, GroupCommit
from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.queue_locks import (
    QUEUES,
    SHARED,
    SHARED_IF_FREE,
    QueueStatements,
    locking,
)
from dbgrains.core.cluster.timeline import pinned_epoch
from dbgrains.jobs.queue.store import PAGE_MAX, StoredReminder
lazy from dbgrains.backends.postgres.driver import Connection

REPLACE_REMINDER: Final = """
ON CONFLICT (cluster, grain, name) DO UPDATE SET version = greatest(known.version + 1, excluded.version),
    due_us = excluded.due_us, at_us = excluded.at_us, failed = false, plan = excluded.plan, progress = excluded.progress
"""

_KEEP_REMINDER: Final = "ON CONFLICT (cluster, grain, name) DO UPDATE SET version = known.version"
"""Unlike DO NOTHING, this returns the existing entry, and the commit waits until a synchronous standby has it."""

_INSERT: Final = """
result AS (
INSERT INTO dbgrains_reminders AS known (cluster, grain, name, queue, version, due_us, at_us, failed, plan, progress)
SELECT $1, grain, name, queue, now_us, due_us, greatest(due_us, now_us), false, plan, progress FROM clock, unnest(
    (SELECT $7::text[]), (SELECT $8::text[]), (SELECT $9::int[]), (SELECT $10::text[]), (SELECT $11::text[]),
    (SELECT $12::bigint[]), (SELECT $13::bigint[])
) AS job (grain, name, queue, plan, progress, fixed_us, delay_us), coalesce(fixed_us, now_us + delay_us) AS due_us
WHERE queue = ANY(queues) ORDER BY grain, name {on_conflict} RETURNING grain, name, version, due_us, plan, progress
)"""
"""The order keeps two batches with the same keys from deadlocking."""


class NewJob(NamedTuple):
    grain: str
    name: str
    queue: int
    plan: str
    progress: str
    due_us: int | None
    delay_us: int


class JobBatches:
    """Collects new jobs into batches. Without `replaces`, an existing entry of the same name stays unchanged."""

    def __init__(self, pool: PostgresPool, statements: QueueStatements, *, replaces: bool) -> None:
        self._pool = pool
        self._statements = statements
        self._replaces = replaces
        insert = _INSERT.format(on_conflict=REPLACE_REMINDER if replaces else _KEEP_REMINDER)
        self._waiting_sql, self._skipping_sql = locking(SHARED, insert), locking(SHARED_IF_FREE, insert)
        self._all = self._new_group()
        self._by_queue = [self._new_group() for _ in range(QUEUES)]

    def _new_group(self) -> GroupCommit[NewJob, StoredReminder]:
        return GroupCommit("postgres", self._send, values_max=PAGE_MAX)

    async def try_store(self, job: NewJob) -> StoredReminder | None:
        """Return the stored entry. None, with nothing written, if the job needs its own transaction."""
        if pinned_epoch() is None:
            for group in (self._all, self._by_queue[job.queue]):
                if (stored := await group.write(job, values=1, size=len(job.plan))) is not None:
                    return stored
        return None

    async def _send(self, batch: Batch[NewJob]) -> Sequence[StoredReminder | None]:
        async with self._pool.transaction() as connection:
            jobs = batch.seal()
            # A statement can change a row only once, so it takes only the first job of each name.
            first = {(job.grain, job.name): job for job in reversed(jobs)}
            rows = await self._insert(connection, list(first.values())) if jobs else ()
        stored = {(row["grain"], row["name"]): StoredReminder(*row[1:]) for row in rows if row["name"] is not None}
        if self._replaces:  # later jobs of the same name have yet to be written
            return [stored.pop((job.grain, job.name), None) for job in jobs]
        return [stored.get((job.grain, job.name)) for job in jobs]

    async def _insert(self, connection: Connection, jobs: Sequence[NewJob]) -> Sequence[Record]:
        queues, columns = list({job.queue for job in jobs}), list(zip(*jobs, strict=True))
        sql = self._waiting_sql if len(queues) == 1 else self._skipping_sql
        return await self._statements.try_batch(connection, sql, queues, columns)
