"""Turns the history of a run into rows in the order of time, few and short enough for one reply."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final, get_args

from dbgrains.management.member.json_form import JsonForm
from dbgrains.serialization.redaction import without_values
from dbgrains.workflows.operations.history import History
from dbgrains.workflows.operations.messages import Period, RunRow, Timeline, TimelineRow
from dbgrains.workflows.records import EndState
from dbgrains.workflows.run import WorkflowStatus

ROWS_MAX: Final = 500
ATTEMPTS_MAX: Final = 10
ERROR_LENGTH_MAX: Final = 300
VALUE_CHARACTERS_MAX: Final = 100_000


def timeline_of(history: History, now: datetime) -> Timeline:
    status = history.status
    form = JsonForm(VALUE_CHARACTERS_MAX, hides_secrets=True, hidden_keys=history.hidden_keys, has_exact_reader=True)
    arguments, result = form.of(history.arguments), form.of(history.result)
    rows = sorted(_rows(history), key=lambda row: row.periods[0].started_at)
    shown = rows[-ROWS_MAX:]
    for row in reversed(shown):  # the latest values get the budget
        row.value = form.of(row.value)
        del row.periods[1 : 1 - ATTEMPTS_MAX]  # the first attempt and the latest ones remain
    return Timeline(
        run=row_of(history.run_id, status, history.cause),
        parent=history.parent,
        due_at=history.due_at,
        until=status.updated_at if _has_ended(status) else max(now, status.updated_at),
        rows=shown,
        omitted=len(rows) - len(shown),
        arguments=arguments,
        result=result,
        is_cancelling=not _has_ended(status) and any(event.kind == "cancel" for event in history.events),
    )


def row_of(run_id: str, status: WorkflowStatus, cause: str) -> RunRow:
    return RunRow(run_id, status.state, redacted(status.problem), status.started_at, status.updated_at, cause)


def _rows(history: History) -> Iterator[TimelineRow]:
    """Events come first, because the steps that an event causes have the same timestamp."""
    running, waiting = ("abandoned", "abandoned") if _has_ended(history.status) else ("running", "waiting")
    retries = {attempt.started_at for step in history.steps for attempt in step.attempts[1:]}
    for event in history.events:
        if event.kind == "timer" and event.at in retries:
            continue  # the step's row shows its backoff
        yield TimelineRow(event.kind, event.name, [Period(event.at, event.at, "")], value=event.value)
    for step in history.steps:
        if step.kind == "child" and [attempt.outcome for attempt in step.attempts] == ["done"]:
            continue  # the child's own row shows its start
        attempts = [
            Period(
                attempt.started_at,
                attempt.ended_at,
                attempt.outcome or running,
                redacted(attempt.error)[:ERROR_LENGTH_MAX],
            )
            for attempt in step.attempts
        ]
        name = step.name if step.count == 1 else f"{step.name} #{step.count}"
        yield TimelineRow("step" if step.kind == "function" else "call", name, attempts, len(attempts), step.result)
    for child in history.children:
        period = Period(
            child.started_at, child.ended_at, child.state or "started", redacted(child.error)[:ERROR_LENGTH_MAX]
        )
        yield TimelineRow("child", child.run_id, [period])
    for wait in history.waits:
        period = Period(wait.started_at, wait.ended_at, "ended" if wait.ended_at else waiting)
        yield TimelineRow("wait", wait.signal, [period])


def redacted(error: str) -> str:
    """A validation error in the application's code quotes its input, whose secrets are still plain strings."""
    return str(without_values(ValueError(error)))


def _has_ended(status: WorkflowStatus) -> bool:
    return status.state in get_args(EndState)
