"""Concurrent reads by primary key share one statement: the entries of maps, and the jobs that grains acknowledge."""

from collections.abc import Awaitable, Callable, Sequence
from itertools import chain, islice
from typing import Final

lazy from asyncpg import Record

from dbgrains.backends.group_commit import Batch, GroupCommit
from dbgrains.backends.postgres.maps import GrainKey
from dbgrains.backends.postgres.plans import AVOID_OTHER_INDEX, PLAN_IS_CURRENT
from dbgrains.core.cluster.timeline import pinned_epoch
from dbgrains.errors import StateError
lazy from dbgrains.backends.postgres.driver import Connection
lazy from dbgrains.backends.postgres.state import PostgresStateStore

KEYS_MAX: Final = 256

ROW_BYTES_MAX: Final = 128_000
"""A read that finds a larger row is repeated alone, which limits the reply to a batch."""

MAP_ENTRIES: Final = f"""
SELECT number, size, CASE WHEN size <= {ROW_BYTES_MAX} THEN value END AS value
FROM unnest((SELECT $2::text[]), (SELECT $3::text[]), (SELECT $4::bytea[]))
    WITH ORDINALITY AS asked (grain, name, key, number),
LATERAL (
    SELECT value, octet_length(value) AS size FROM dbgrains_entries
    WHERE cluster = $1 AND grain = asked.grain AND name = asked.name AND key = asked.key OFFSET 0
) AS stored WHERE {PLAN_IS_CURRENT}
"""
"""OFFSET keeps the subquery from becoming a join, so each key costs one index probe."""

REMINDERS: Final = f"""
SELECT number, size, grain, name, version, due_us, CASE WHEN size <= {ROW_BYTES_MAX} THEN plan END AS plan, progress
FROM unnest((SELECT $2::text[]), (SELECT $3::text[])) WITH ORDINALITY AS asked (grain, name, number),
LATERAL (
    SELECT version, due_us, plan, progress, octet_length(plan) AS size FROM dbgrains_reminders
    WHERE cluster = $1 AND grain = asked.grain AND name = asked.name {AVOID_OTHER_INDEX["dbgrains_reminders"]} OFFSET 0
) AS stored WHERE {PLAN_IS_CURRENT}
"""

type _Keys = Sequence[tuple[str | bytes, ...]]
"""Primary keys, without the cluster."""


class ReadBatches[T]:
    """Collects the reads of one table into batches. `decode` converts a row of `query`."""

    def __init__(self, states: PostgresStateStore, query: str, decode: Callable[[Record], T]) -> None:
        self._states = states
        self._query = query
        self._decode = decode
        self._group: GroupCommit[_Keys, list[T | None]] = GroupCommit("postgres", self._send, values_max=KEYS_MAX)
        self._in_flight = 0
        """Reads without a result. The first does not start a batch for one key, which would only delay it."""

    async def read(
        self, grain_key: GrainKey, keys: _Keys, read_alone: Callable[[Connection], Awaitable[Sequence[T | None]]]
    ) -> Sequence[T | None]:
        """The value of each key, or None. If no batch can serve the read, `read_alone` is called with a connection."""
        if not keys:
            return []
        has_company = (self._in_flight > 0 or len(keys) > 1) and len(keys) <= KEYS_MAX
        can_batch = has_company and pinned_epoch() is None and self._states._transaction_of(grain_key) is None
        self._in_flight += 1
        try:
            if can_batch and (found := await self._group.write(keys, values=len(keys), size=0)) is not None:
                return found
            async with self._states.reading(grain_key) as connection:
                return await read_alone(connection)
        finally:
            self._in_flight -= 1

    async def _send(self, batch: Batch[_Keys]) -> Sequence[list[T | None] | None]:
        states = self._states
        try:
            async with states.pool.connection() as connection:
                if not (keys := list(chain(*batch.seal()))):
                    return []
                arguments = states.cluster, *zip(*keys, strict=True)
                rows = await states._plan_guard.fetch(connection, self._query, arguments)
        except StateError:  # an invalid key must fail only its own read
            return [None] * len(batch.seal())
        by_number = {row["number"]: row for row in rows}
        in_order = map(by_number.get, range(1, len(keys) + 1))
        return [self._values_of(list(islice(in_order, len(read)))) for read in batch.writes]

    def _values_of(self, rows: Sequence[Record | None]) -> list[T | None] | None:
        if any(row is not None and row["size"] > ROW_BYTES_MAX for row in rows):
            return None
        return [None if row is None else self._decode(row) for row in rows]
