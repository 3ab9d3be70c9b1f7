"""Reads the state of many small grains with three statements, for an export.

Each statement looks up each grain separately, for the reason that `maps` gives. `OFFSET 0` keeps the planner from
turning those lookups into a join.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from dbgrains.jobs.queue.store import StoredReminder
lazy from dbgrains.backends.postgres.driver import Connection

ENTRIES_MAX: Final = 200
ENTRY_BYTES_MAX: Final = 100_000
"""A grain is small if all its maps together are within both limits."""

_VERSIONS: Final = """
SELECT wanted, coalesce((SELECT version FROM dbgrains_grains WHERE cluster = $1 AND grain = wanted), 0)
FROM unnest($2::text[]) AS wanted
"""

_VALUES: Final = """
SELECT wanted, name, value FROM unnest($2::text[]) AS wanted, LATERAL (
    SELECT name, value FROM dbgrains_values WHERE cluster = $1 AND grain = wanted OFFSET 0
) AS found
"""

_ENTRIES: Final = f"""
SELECT wanted, name, key, value FROM unnest($2::text[]) AS wanted, LATERAL (
    SELECT name, key, CASE
        WHEN count(*) OVER () <= {ENTRIES_MAX} AND sum(octet_length(value)) OVER () <= {ENTRY_BYTES_MAX} THEN value
    END AS value FROM (
        SELECT name, key, value FROM dbgrains_entries WHERE cluster = $1 AND grain = wanted
        ORDER BY name, key LIMIT {ENTRIES_MAX + 1}
    ) AS first
) AS found ORDER BY wanted, name, key
"""
"""The values are NULL unless the grain is small."""


@dataclass(slots=True)
class SmallGrain:
    version: int
    """0 if the grain has no state."""
    values: dict[str, bytes] = field(default_factory=dict)
    maps: dict[str, list[tuple[bytes, bytes]]] = field(default_factory=dict)
    reminders: list[StoredReminder] = field(default_factory=list)


async def read_small_grains(connection: Connection, cluster: str, grains: Sequence[str]) -> dict[str, SmallGrain]:
    """The state of those `grains` that are small, without reminders. The connection must read from one snapshot."""
    found = {grain: SmallGrain(version) for grain, version in await connection.fetch(_VERSIONS, cluster, grains)}
    for grain, name, key, value in await connection.fetch(_ENTRIES, cluster, grains):
        if value is None:
            found.pop(grain, None)
        else:
            found[grain].maps.setdefault(name, []).append((key, value))
    for grain, name, value in await connection.fetch(_VALUES, cluster, list(found)):
        found[grain].values[name] = value
    return found
