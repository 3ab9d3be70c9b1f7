"""Selection: the runs that an operator lists or changes together."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.messages import ListRuns, RunRow


@dataclass(frozen=True, slots=True)
class Selection:
    searches: tuple[ListRuns, ...]
    started_before: datetime | None
    skips_declined: bool

    async def rows(self, runs: RunInspector, limit: int) -> list[RunRow]:
        """The first `limit` runs. Each appears once, even if a change of its state moves it ahead of the cursor."""
        found: dict[str, RunRow] = {}
        async with aclosing(self._candidates(runs)) as rows:
            async for row in rows:
                if self._matches(row):
                    found[row.id] = row
                if len(found) >= limit:
                    break
        return list(found.values())

    def _matches(self, row: RunRow) -> bool:
        if self.skips_declined and row.cause == "declined":
            return False
        return self.started_before is None or (row.started_at is not None and row.started_at < self.started_before)

    async def _candidates(self, runs: RunInspector) -> AsyncGenerator[RunRow, None]:
        for search in self.searches:
            after = None
            while True:
                page = await runs.page(replace(search, after=after))
                for row in page.runs:
                    yield row
                if (after := page.next) is None:
                    break
