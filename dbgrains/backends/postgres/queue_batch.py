"""The reminder queues of a member share the statements that read due entries and write outcomes.

A batch waits for no queue's lock. It skips a locked queue, whose request is then sent alone.
"""

from collections import defaultdict
from collections.abc import Sequence
from operator import itemgetter
from typing import Final, NamedTuple

lazy from asyncpg import Record

from dbgrains.backends.group_commit import Batch, GroupCommit
from dbgrains.backends.postgres.plans import PLAN_IS_CURRENT
from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.queue_locks import EXCLUSIVE, EXCLUSIVE_IF_FREE, QUEUES, QueueStatements, locking
from dbgrains.core.cluster.timeline import pinned, pinned_epoch
from dbgrains.jobs.queue.store import PAGE_MAX, ReminderChange
lazy from dbgrains.backends.postgres.cluster_database import ClusterDatabase

BACKLOG_MIN: Final = 32
"""A queue with this many due entries is read alone, which limits the reply to a batch."""

HAS_STANDBY: Final = "current_setting('synchronous_standby_names') <> ''"

_RESULT: Final = "result AS (SELECT $1::text AS cluster, * FROM clock)"
"""PostgreSQL rejects a statement that leaves a parameter unused."""

_LOCK_FREE_QUEUES: Final = locking(EXCLUSIVE_IF_FREE, _RESULT)

_DUE: Final = f"""
SELECT number, next_us, {HAS_STANDBY} AS has_standby, due.* FROM unnest(
    (SELECT $3::int[]), (SELECT $4::bigint[]), (SELECT $5::text[]), (SELECT $6::text[])
) WITH ORDINALITY AS asked (queue, at_us, grain, name, number) LEFT JOIN LATERAL (
    SELECT at_us AS next_us FROM dbgrains_reminders
    WHERE cluster = $1 AND queue = asked.queue AND NOT failed AND at_us >= $2 ORDER BY at_us LIMIT 1
) AS later ON true LEFT JOIN LATERAL (
    SELECT at_us, grain, name, version, due_us, plan, progress FROM dbgrains_reminders
    WHERE cluster = $1 AND queue = asked.queue AND NOT failed AND at_us < $2
    AND (at_us, grain, name) > (asked.at_us, asked.grain, asked.name) ORDER BY at_us, grain, name LIMIT {BACKLOG_MIN}
) AS due ON true WHERE {PLAN_IS_CURRENT}
"""

_IS_EXPECTED: Final = """
(SELECT queues FROM clock) && ARRAY[known.queue, -1 - known.queue]
AND cluster = $1 AND known.grain = made.grain AND known.name = made.name AND known.version = made.version
"""
"""A queue's lock also covers its `staging_queue`."""

_DELETE_ENDED: Final = f"""
{_RESULT}, ended AS (
    DELETE FROM dbgrains_reminders AS known
    USING unnest($7::text[], $8::text[], $9::bigint[]) AS made (grain, name, version) WHERE {_IS_EXPECTED}
)"""

_UPDATE_KEPT: Final = f"""
kept AS (
    UPDATE dbgrains_reminders AS known SET version = known.version + 1, due_us = made.due_us, plan = made.plan,
        at_us = greatest(made.at_us, (SELECT now_us FROM clock)), failed = made.at_us IS NULL, progress = made.progress
    FROM unnest($10::text[], $11::text[], $12::bigint[], $13::bigint[], $14::bigint[], $15::text[], $16::text[])
        AS made (grain, name, version, due_us, at_us, plan, progress)
    WHERE {_IS_EXPECTED}
)"""

type _DueRows = "tuple[int, Sequence[Record]]"
"""The time of a read, and its rows."""


class DueRead(NamedTuple):
    """A request for the entries of a queue that sort after `at_us`, `grain` and `name`."""

    queue: int
    at_us: int
    grain: str
    name: str
    limit: int


class DueBatches:
    """Reads several queues with two statements: the snapshot of the second must be newer than the first one's locks."""

    def __init__(self, database: ClusterDatabase, statements: QueueStatements) -> None:
        self._database = database
        self._statements = statements
        self._group: GroupCommit[DueRead, _DueRows] = GroupCommit("postgres", self._send, values_max=QUEUES)

    async def try_read(self, read: DueRead) -> _DueRows | None:
        """None if the queue must be read alone."""
        return await self._group.write(read, values=1, size=0) if pinned_epoch() is None else None

    async def _send(self, batch: Batch[DueRead]) -> Sequence[_DueRows | None]:
        database = self._database
        async with database.pool.connection() as connection:
            if len(reads := batch.seal()) < 2:
                return [None] * len(reads)
            queues, *cursors, _ = zip(*reads, strict=True)
            clock = await self._statements.try_batch(connection, _LOCK_FREE_QUEUES, queues)
            if not (locked := _locked_queues(clock)):
                return [None] * len(reads)
            now_us = clock[0]["now_us"]
            rows = await database._plan_guard.fetch(connection, _DUE, (database.cluster, now_us, queues, *cursors))
        pages: dict[int, list[Record]] = defaultdict(list)
        for row in sorted(rows, key=itemgetter("number", "at_us", "grain", "name")):
            pages[row["number"]].append(row)
        return [
            (now_us, pages[number][: read.limit]) if read.queue in locked and len(pages[number]) < BACKLOG_MIN else None
            for number, read in enumerate(reads, 1)
        ]


class _QueueChanges(NamedTuple):
    queue: int
    changes: Sequence[ReminderChange]
    epoch: int | None
    """The epoch that the caller is pinned to."""


class ChangeBatches:
    """Applies the changes of one or more queues in one statement."""

    def __init__(self, pool: PostgresPool, statements: QueueStatements) -> None:
        self._pool = pool
        self._statements = statements
        self._group: GroupCommit[_QueueChanges, bool] = GroupCommit("postgres", self._send, values_max=PAGE_MAX)

    async def apply(self, queue: int, changes: Sequence[ReminderChange]) -> None:
        if self._pool.reads_committed:
            request = _QueueChanges(queue, changes, pinned_epoch())
            size = sum(len(change.after.plan) for change in changes if change.after is not None)
            with pinned(None):  # the batch's task must not inherit the pin
                if await self._group.write(request, values=len(changes), size=size):
                    return
        sql, arguments = _statement_for(changes, EXCLUSIVE)
        await self._statements.execute(sql, queue, arguments)

    async def _send(self, batch: Batch[_QueueChanges]) -> Sequence[bool]:
        async with self._pool.connection() as connection:
            requests = batch.seal()
            # A statement can change a row only once, so it takes only the first request of each queue.
            first = {request.queue: request for request in reversed(requests)}
            if len(first) < 2 or not await self._pool.is_in_epochs(connection, [request.epoch for request in requests]):
                return [False] * len(requests)
            changes = [change for request in first.values() for change in request.changes]
            sql, arguments = _statement_for(changes, EXCLUSIVE_IF_FREE)
            locked = _locked_queues(await self._statements.try_batch(connection, sql, list(first), arguments))
        return [request.queue in locked and first[request.queue] is request for request in requests]


def _statement_for(changes: Sequence[ReminderChange], lock: str) -> tuple[str, Sequence[object]]:
    """The SQL that applies the changes, and its arguments."""
    ended = [change.before for change in changes if change.after is None]
    kept = [
        (
            change.before.grain,
            change.before.name,
            change.before.version,
            after.due_us,
            change.at_us,
            after.plan,
            after.progress,
        )
        for change in changes
        if (after := change.after) is not None
    ]
    of_ended = (
        [change.grain for change in ended],
        [change.name for change in ended],
        [change.version for change in ended],
    )
    steps = f"{_DELETE_ENDED}, {_UPDATE_KEPT}" if kept else _DELETE_ENDED
    return locking(lock, steps), (*of_ended, *zip(*kept, strict=True))


def _locked_queues(rows: Sequence[Record]) -> Sequence[int]:
    return (rows[0]["queues"] or ()) if rows else ()
