"""Operators' requests about runs, and their replies. In each request, `kind` is the name of the workflow."""

from datetime import datetime
from typing import Final, Literal, get_args

import msgspec

from dbgrains.workflows.listing.search import Counts, Filter
from dbgrains.workflows.records import EndState, RunState

PAGE_RUNS: Final = 50
"""The most runs in one reply. Reading a run's status activates its grain."""

Command = Literal["retry", "retry_failed", "cancel", "terminate", "delete"]


class CountRuns(msgspec.Struct, frozen=True):
    kind: str
    states: tuple[RunState, ...]


class RunCounts(msgspec.Struct, frozen=True):
    by_state: Counts
    by_cause: Counts = {}


class CountUnhosted(msgspec.Struct, frozen=True):
    kind: str
    """Any workflow that has a host."""


class UnhostedCounts(msgspec.Struct, frozen=True):
    by_workflow: dict[str, Counts]


class ListRuns(msgspec.Struct, frozen=True):
    kind: str
    state: Filter | None = None
    identity: str | None = None
    count: int = PAGE_RUNS
    after: str | None = None
    unhosted: str = ""
    """A workflow without a host, whose runs are listed instead."""
    latest_first: bool = False
    since: datetime | None = None
    """With `latest_first`, the earliest `RunRow.listed_at`."""


class RunRow(msgspec.Struct, frozen=True):
    id: str
    state: RunState | Literal["unreadable"]
    problem: str
    started_at: datetime | None = None
    updated_at: datetime | None = None
    cause: str = ""

    @property
    def listed_at(self) -> datetime | None:
        """See `Record.listed_us`."""
        return self.updated_at if self.state in get_args(EndState) else self.started_at


class RunPage(msgspec.Struct, frozen=True):
    runs: list[RunRow]
    next: str | None
    is_sorting: bool = False
    """True for an empty page while runs of an earlier release get their times. `next` repeats the request."""


class ShowRun(msgspec.Struct, frozen=True):
    """Request a Timeline without the application's data."""

    kind: str
    run_id: str
    checks_retry: bool = False
    """True to replay a failed run for `Timeline.retry_refusal`."""


class ShowRunWithValues(ShowRun, frozen=True):
    """A separate type, because it needs operator permission."""


class Period(msgspec.Struct, frozen=True):
    """An attempt, a wait or the life of a child. An event ends when it starts."""

    started_at: datetime
    ended_at: datetime | None
    outcome: str
    error: str = ""


class TimelineRow(msgspec.Struct):
    type: Literal["step", "call", "child", "wait", "signal", "timer", "cancel"]
    name: str
    """For a child, its run id."""
    periods: list[Period]
    attempts: int = 0
    """Includes attempts that are omitted from `periods`."""
    value: object = None


class Timeline(msgspec.Struct, frozen=True, kw_only=True):
    run: RunRow
    parent: str
    due_at: datetime | None
    until: datetime
    """The end of the run, or else the database's time."""
    rows: list[TimelineRow]
    omitted: int
    """The number of earlier rows that are not in `rows`."""
    arguments: object
    result: object
    is_cancelling: bool = False
    """True from a request to cancel the run until its end."""
    retry_refusal: str = ""
    """The reason why a failed run cannot be retried, if that was checked."""
    takes_commands: bool = True


class ChangeRun(msgspec.Struct, frozen=True):
    kind: str
    run_id: str
    command: Command
    asked_by: str


class SignalRun(msgspec.Struct, frozen=True):
    kind: str
    run_id: str
    name: str
    value: object
    key: str | None
    asked_by: str


class RunChanged(msgspec.Struct, frozen=True):
    changed: bool
    """False if the command does not apply to the run's state."""
    state: RunState | None = None
    """The run's state after a request to cancel it."""
