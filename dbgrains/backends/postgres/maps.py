"""Reads and range deletions of a grain's maps and lists. `write_statement` puts and removes single entries.

Most maps are small, so the planner expects every map to be, and sees no harm in reading all of one. The statements
leave it no such choice: they look up each key separately, not with `= ANY(...)`, and use `ORDER BY ... LIMIT`, not
`min`. tests/conformance/backends/postgres/test_plans.py counts the rows that they read.

One bad plan remains: if the whole table was analyzed when it had a page or two, cached plans scan it until autovacuum
analyzes it again. Statements for several keys would scan it once per key, so they are unnamed, and planned each time.
"""

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from dbgrains.interfaces.state_store import PAGE_BYTES, SCAN_MAX, KeyRange, MapWrite
lazy from dbgrains.backends.postgres.driver import Connection

PIECE: Final = 50_000
"""Rows that one statement deletes or counts, so that a map with millions of entries causes no timeout."""

_MAP: Final = "cluster = $1 AND grain = $2 AND name = $3"

_NEXT_MAP: Final = """
SELECT name FROM dbgrains_entries WHERE cluster = $1 AND grain = $2 AND name > $3 ORDER BY name LIMIT 1
"""

_READ_ONE: Final = f"SELECT value FROM dbgrains_entries WHERE {_MAP} AND key = $4"

_READ_MANY: Final = f"""
SELECT array(
    SELECT value FROM (
        SELECT number, value, sum(octet_length(value)) OVER earlier AS size_before
        FROM unnest($4::bytea[]) WITH ORDINALITY AS asked (key, number)
        LEFT JOIN LATERAL (SELECT value FROM dbgrains_entries WHERE {_MAP} AND key = asked.key OFFSET 0) AS e ON true
        WINDOW earlier AS (ORDER BY number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
    ) AS page WHERE coalesce(size_before, 0) < {PAGE_BYTES} ORDER BY number
)
"""

_DROP_OLDEST: Final = f"""
DELETE FROM dbgrains_entries WHERE {_MAP} AND key >= '' AND key < coalesce(
    (SELECT key FROM dbgrains_entries WHERE {_MAP} AND key < $4 ORDER BY key OFFSET $5 LIMIT 1), $4
)
"""
"""Deletes at most $5 entries before the key $4. Without the lower bound, the planner expects a third of the map."""


class GrainKey(NamedTuple):
    """The columns that identify a grain's rows. Statements take them as $1 and $2."""

    cluster: str
    grain: str


class StoredMap:
    """One map of a grain, accessed through an `asyncpg.Connection`."""

    def __init__(self, connection: Connection, grain_key: GrainKey, name: str) -> None:
        self._connection = connection
        self._map = (*grain_key, name)

    async def read(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        if len(keys) == 1:
            return [await self._connection.fetchval(_READ_ONE, *self._map, keys[0])]
        statement = await self._connection.prepare(_READ_MANY, name="")
        values: list[bytes | None] = await statement.fetchval(*self._map, keys)
        return values

    async def scan(self, key_range: KeyRange, count: int, *, backwards: bool) -> Sequence[tuple[bytes, bytes]]:
        within, bounds = _within(key_range)
        order = f"ORDER BY key {'DESC' if backwards else 'ASC'}"
        found = f"SELECT key, value FROM dbgrains_entries WHERE {within} {order} LIMIT {min(count, SCAN_MAX)}"
        size = f"sum(octet_length(value)) OVER ({order}) - octet_length(value) AS size_before"
        rows = await self._connection.fetch(
            f"SELECT key, value FROM (SELECT key, value, {size} FROM ({found}) AS found) AS page "
            f"WHERE size_before < {PAGE_BYTES} {order}",
            *self._map,
            *bounds,
        )
        return [(key, value) for key, value in rows]

    async def count(self, key_range: KeyRange) -> int:
        *full, last = [piece async for piece in self._pieces(key_range)]
        within, bounds = _within(last)
        query = f"SELECT count(*) FROM dbgrains_entries WHERE {within}"
        return len(full) * PIECE + int(await self._connection.fetchval(query, *self._map, *bounds))

    async def delete_range(self, change: MapWrite) -> None:
        if change.clears:
            await self.clear()
        if change.drops_before is not None:
            await self._connection.execute(_DROP_OLDEST, *self._map, change.drops_before, change.drops_max)

    async def clear(self) -> None:
        async for piece in self._pieces(KeyRange()):
            within, bounds = _within(piece)
            await self._connection.execute(f"DELETE FROM dbgrains_entries WHERE {within}", *self._map, *bounds)

    async def _pieces(self, key_range: KeyRange) -> AsyncIterator[KeyRange]:
        """Split a range of keys into ranges of `PIECE` entries, and a last one that may have fewer."""
        while True:
            within, bounds = _within(key_range)
            query = f"SELECT key FROM dbgrains_entries WHERE {within} ORDER BY key OFFSET {PIECE} LIMIT 1"
            if (until := await self._connection.fetchval(query, *self._map, *bounds)) is None:
                yield key_range
                return
            yield replace(key_range, until=until)
            key_range = replace(key_range, first=until)


async def map_names(connection: Connection, grain_key: GrainKey) -> Sequence[str]:
    """Names of the maps and lists in which a grain has entries."""
    found: list[str] = []
    while (name := await connection.fetchval(_NEXT_MAP, *grain_key, found[-1] if found else "")) is not None:
        found.append(name)
    return found


def _within(key_range: KeyRange) -> tuple[str, tuple[bytes, ...]]:
    """The condition for the entries of a range of keys, and its arguments."""
    if key_range.until is None:
        return f"{_MAP} AND key >= $4", (key_range.first,)
    return f"{_MAP} AND key >= $4 AND key < $5", (key_range.first, key_range.until)
