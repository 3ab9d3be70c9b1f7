"""Selection: the runs that an operator lists or changes together."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from dbgrains.workflows.listing.search import Filter
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.messages import ListRuns, RunRow


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    workflow: str
    """Empty for all that have a host."""
    states: tuple[Filter | None, ...]
    identity: str | None = None
    started_before: datetime | None = None
    since: datetime | None = None
    """The earliest `RunRow.listed_at`."""
    latest_first: bool = False
    skips_declined: bool = False
    report_sorting: Callable[[], None] = lambda: None
    """Called while a member adds times to the runs of an earlier release."""

    async def rows(self, runs: RunInspector, limit: int) -> list[RunRow]:
        """The first `limit` runs. Each appears once, even if a change of its state moves it ahead of the cursor."""
        found: dict[str, RunRow] = {}
        for workflow in [self.workflow] if self.workflow else runs.workflows():
            for state in self.states:
                if self.latest_first or len(found) < limit:
                    search = ListRuns(workflow, state, self.identity, latest_first=self.latest_first, since=self.since)
                    found |= await self._first_rows(runs, search, limit)
        rows = sorted(found.values(), key=_age_order) if self.latest_first else list(found.values())
        return rows[:limit]

    async def _first_rows(self, runs: RunInspector, search: ListRuns, limit: int) -> dict[str, RunRow]:
        found: dict[str, RunRow] = {}
        async with aclosing(self._candidates(runs, search)) as rows:
            async for row in rows:
                if self._matches(row):
                    found[row.id] = row
                if len(found) >= limit:
                    break
        return found

    def _matches(self, row: RunRow) -> bool:
        if self.skips_declined and row.cause == "declined":
            return False
        if self.since is not None and row.listed_at is not None and row.listed_at < self.since:
            return False  # a member that cannot sort the runs ignores `since`
        return self.started_before is None or (row.started_at is not None and row.started_at < self.started_before)

    async def _candidates(self, runs: RunInspector, search: ListRuns) -> AsyncGenerator[RunRow]:
        while True:
            page = await runs.page(search)
            if page.is_sorting:
                self.report_sorting()
            for row in page.runs:
                yield row
            if page.next is None:
                return
            search = replace(search, after=page.next)


def _age_order(row: RunRow) -> float:
    """Unreadable runs have no time, and come last."""
    return 0.0 if row.listed_at is None else -row.listed_at.timestamp()
