"""Lets PostgreSQL reuse the plan of a statement only while its tables keep about the same size.

A plan from when a table was small scans all of it for each key, and PostgreSQL keeps it until the next ANALYZE. So the
statement checks the sizes itself, and does nothing if they have changed. It is then retried with another comment in
its text, which gives it a new plan on every connection.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from typing import Any, Final

lazy from asyncpg import Record

lazy from dbgrains.backends.postgres.driver import Connection

PLAN_IS_CURRENT: Final = "(SELECT is_current FROM sizes)"
"""The condition on which every search and every change in the statement must depend."""

AVOID_OTHER_INDEX: Final = {
    "dbgrains_index_entries": "AND (entry, name) >= ('', '')",
    "dbgrains_reminders": "AND (queue, version) > (-2147483648, 0)",
}
"""Conditions that are always true, and that the table's second index would have to check twice.

If ANALYZE saw one row, the planner takes `cluster` to be unique, and rates that index the same as the primary key,
although it would read the whole cluster. These break the tie.
"""

_SIZE_CLASSES: Final = [2**power for power in range(16, 41, 2)]
"""The bytes at which each class starts: 64 KiB, and then four times the previous."""


class PlanGuard:
    """The size class of each table, as the statements of one store last saw it."""

    def __init__(self) -> None:
        self._classes: dict[str, int] = defaultdict(int)
        self._generation = 0
        """Never repeats: a text for a large table may have been planned again after VACUUM had shrunk it."""

    async def fetch_array(self, connection: Connection, steps: str, query: str, arguments: Sequence[object]) -> Any:
        """Run `WITH steps query`, and return the values of its only column."""
        rows = await self._run(connection, steps, f"ARRAY({query}) FROM sizes", arguments)
        return rows[0][1]

    async def fetch(
        self, connection: Connection, query: str, arguments: Sequence[object], *, steps: Sequence[str] = ()
    ) -> Sequence[Record]:
        """Return the rows of `WITH steps query`, or one row of NULLs if it has none."""
        all_steps = ", ".join([*steps, f"result AS ({query})"])
        return await self._run(connection, all_steps, "result.* FROM sizes LEFT JOIN result ON true", arguments)

    async def _run(
        self, connection: Connection, steps: str, output: str, arguments: Sequence[object]
    ) -> Sequence[Record]:
        sql, tables = _guarded(steps, output, len(arguments) + 1)
        while True:
            expected = [self._classes[table] for table in tables]
            rows: Sequence[Record] = await connection.fetch(f"{sql} /* {self._generation} */", *arguments, expected)
            if (found := rows[0]["classes"]) == expected:
                return rows
            self._classes.update(zip(tables, found, strict=True))
            self._generation += 1


@cache
def _guarded(steps: str, output: str, parameter: int) -> tuple[str, list[str]]:
    """The statement, and the tables that it searches. `parameter` is the number of their expected size classes."""
    tables = sorted(set(re.findall(r"FROM (dbgrains_\w+)", steps)))
    classes = ", ".join(f"width_bucket(pg_relation_size('{table}'), ARRAY{_SIZE_CLASSES})" for table in tables)
    sizes = f"SELECT classes, classes = ${parameter} AS is_current FROM (SELECT ARRAY[{classes}] AS classes) AS found"
    return f"WITH sizes AS MATERIALIZED ({sizes}), {steps} SELECT classes, {output}", tables
