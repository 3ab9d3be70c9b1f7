"""Opens the record of a grain: raises its fencing token, and reads its values.

No row is created for a grain without state, because untrusted clients can request any number of identities.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

lazy from asyncpg import Record

from dbgrains.backends.group_commit import Batch, GroupCommit
from dbgrains.backends.postgres.plans import PLAN_IS_CURRENT
from dbgrains.backends.postgres.write_statement import IS_UNCHANGED
from dbgrains.core.cluster.timeline import pinned_epoch
from dbgrains.interfaces.state_index import split_write_id
from dbgrains.interfaces.state_store import StoredValues
lazy from dbgrains.backends.postgres.cluster_database import ClusterDatabase

BATCHED_BYTES_MAX: Final = 64_000
"""A grain with more bytes in its values is opened alone, which limits the reply to a batch."""

_RAISE_TOKEN: Final = """
UPDATE dbgrains_grains SET token = greatest(token, $3) WHERE cluster = $1 AND grain = $2
RETURNING token, version, write_id
"""

GET_VALUES: Final = """
WITH RECURSIVE maps (name) AS (
    SELECT (SELECT name FROM dbgrains_entries WHERE cluster = $1 AND grain = $2 ORDER BY name LIMIT 1)
    UNION ALL
    SELECT (
        SELECT name FROM dbgrains_entries WHERE cluster = $1 AND grain = $2 AND name > maps.name ORDER BY name LIMIT 1
    )
    FROM maps WHERE maps.name IS NOT NULL
)
SELECT name, value FROM dbgrains_values WHERE cluster = $1 AND grain = $2
UNION ALL SELECT name, NULL FROM maps WHERE name IS NOT NULL
"""
"""The values of a grain, and a row without a value for each of its maps. Each map costs one index probe."""

_RAISE_TOKENS: Final = f"""
asked (grain, token) AS (
    SELECT * FROM unnest((SELECT $2::text[]), (SELECT $3::bigint[])) WHERE {PLAN_IS_CURRENT}
), opened AS (
    INSERT INTO dbgrains_grains AS known (cluster, grain, token) SELECT $1, * FROM asked
    WHERE (
        SELECT true FROM dbgrains_grains WHERE cluster = $1 AND grain = asked.grain AND {BATCHED_BYTES_MAX} >= (
            SELECT coalesce(sum(octet_length(value)), 0) FROM dbgrains_values WHERE cluster = $1 AND grain = asked.grain
        ) FOR NO KEY UPDATE SKIP LOCKED
    )
    ON CONFLICT (cluster, grain) DO UPDATE SET token = greatest(known.token, excluded.token) WHERE {IS_UNCHANGED}
    RETURNING grain, token, version, write_id
)"""

_OPEN_BATCH: Final = f"""
SELECT * FROM opened LEFT JOIN LATERAL ({GET_VALUES.replace("$2", "opened.grain")}) AS stored ON version > 0
UNION ALL SELECT grain, 0, 0, '', NULL, NULL FROM asked
WHERE (SELECT true FROM dbgrains_grains WHERE cluster = $1 AND grain = asked.grain) IS NULL
"""
"""After `_RAISE_TOKENS`, this is `GET_VALUES` for several grains. It omits those that are large or being written."""


class Opened(NamedTuple):
    token: int
    """The stored token, or 0 if the grain has no row."""
    stored: StoredValues


class Opener:
    """Opens the grains of a store, in batches if possible. `is_writing` returns True while writes are in flight."""

    def __init__(self, database: ClusterDatabase, is_writing: Callable[[], bool]) -> None:
        self._database = database
        self._pool = database.pool
        self._is_writing = is_writing
        self._group = GroupCommit[tuple[str, int], Opened]("postgres", self._open_batch, is_busy=is_writing)
        self._in_flight = 0
        """Opens without a result. On an idle store the first starts no batch, which would only delay it."""

    async def open(self, grain: str, token: int) -> Opened:
        """Wait for an older activation's write in progress, and fence its later writes."""
        is_busy = self._in_flight > 0 or self._is_writing()
        can_batch = is_busy and self._pool.reads_committed and pinned_epoch() is None
        self._in_flight += 1
        try:
            opened = await self._group.write((grain, token), values=1, size=0) if can_batch else None
            return opened or await self._open_alone(grain, token)
        finally:
            self._in_flight -= 1

    async def _open_alone(self, grain: str, token: int) -> Opened:
        cluster = self._database.cluster
        async with self._pool.connection() as connection:
            token, version, write_id = await connection.fetchrow(_RAISE_TOKEN, cluster, grain, token) or (0, 0, "")
            rows = await connection.fetch(GET_VALUES, cluster, grain) if version else ()
        return Opened(token, stored_values(version, rows, write_id))

    async def _open_batch(self, batch: Batch[tuple[str, int]]) -> Sequence[Opened | None]:
        async with self._pool.connection() as connection:
            asked = batch.seal()
            tokens = dict(sorted(asked))  # the highest for each grain
            arguments = self._database.cluster, list(tokens), list(tokens.values())
            rows = await self._database._plan_guard.fetch(connection, _OPEN_BATCH, arguments, steps=[_RAISE_TOKENS])
        by_grain: dict[str, list[Record]] = defaultdict(list)
        for row in rows:
            by_grain[row["grain"]].append(row)
        return [_opened(by_grain[grain]) if grain in by_grain else None for grain, _ in asked]


def _opened(rows: Sequence[Record]) -> Opened:
    """Decode one grain's rows of `_OPEN_BATCH`."""
    values = [(row["name"], row["value"]) for row in rows if row["name"] is not None]
    return Opened(rows[0]["token"], stored_values(rows[0]["version"], values, rows[0]["write_id"]))


def stored_values(version: int, rows: Sequence[Record | tuple[str, bytes | None]], write_id: str) -> StoredValues:
    values = {name: value for name, value in rows if value is not None}
    return StoredValues(version, values, *split_write_id(write_id), [name for name, value in rows if value is None])
