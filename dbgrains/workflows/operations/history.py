"""The history of a run in users' terms, for the command line and the dashboard."""

import asyncio
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, Literal

from dbgrains.jobs.reminders.schedule import NEVER_US, from_us
from dbgrains.workflows.records import (
    AttemptEnded,
    AttemptOutcome,
    Cancel,
    ChildEnded,
    Decision,
    EndState,
    Entry,
    Record,
    Signal,
    Start,
    StepKind,
    Timer,
)
from dbgrains.workflows.replay.loop import call_outside_task
from dbgrains.workflows.run import Caller, WorkflowStatus, status_of
from dbgrains.workflows.run_by_id import run_with_id
lazy from dbgrains.workflows.operations.values import RunValues


@dataclass(slots=True)
class AttemptSeen:
    started_at: datetime
    ended_at: datetime | None = None
    outcome: AttemptOutcome | None = None
    error: str = ""


@dataclass(slots=True)
class StepSeen:
    name: str
    count: int
    kind: StepKind
    attempts: list[AttemptSeen] = field(default_factory=list)
    result: object = None


@dataclass(slots=True)
class WaitSeen:
    signal: str
    started_at: datetime
    ended_at: datetime | None = None


@dataclass(slots=True)
class ChildSeen:
    """A run that this one has started or awaited. Only an awaited one reports its end."""

    run_id: str
    started_at: datetime
    ended_at: datetime | None = None
    state: EndState | None = None
    error: str = ""


@dataclass(slots=True)
class EventSeen:
    kind: Literal["signal", "timer", "cancel"]
    at: datetime
    name: str = ""
    value: object = None


@dataclass(slots=True, kw_only=True)
class History:
    """Arguments, results and the values of signals are None unless they were requested."""

    run_id: str
    status: WorkflowStatus
    cause: str
    parent: str
    due_at: datetime | None
    """The next timer of a waiting run, the end of a pause, or the deletion of a run that has ended."""
    arguments: object = None
    result: object = None
    hidden_keys: Set[str] = frozenset()
    """The secret fields of the TypedDicts in all values."""
    steps: list[StepSeen] = field(default_factory=list)
    waits: list[WaitSeen] = field(default_factory=list)
    children: list[ChildSeen] = field(default_factory=list)
    events: list[EventSeen] = field(default_factory=list)


async def read_history(caller: Caller, run_id: str, values_of: Callable[[Record], RunValues] | None = None) -> History:
    """Read a run without executing its steps. Values leave its member only with `values_of`, which decodes them."""
    grain = await run_with_id(caller, run_id, Any)._reference()
    record = await grain.status()
    read = grain.history if values_of is None else grain.history_with_values
    due_us = None if record.state == "running" else record.due_us
    due_at = None if due_us is None or due_us >= NEVER_US else from_us(due_us)
    status = status_of(record)
    if status.limit_holders:
        status = replace(status, problem=f"{status.problem}\nThe limit is held by {', '.join(status.limit_holders)}")
    history = History(run_id=run_id, status=status, cause=record.cause, parent=record.parent, due_at=due_at)
    values = None if values_of is None else values_of(record)
    reader, loop = _Reader(history, values), asyncio.get_running_loop()
    try:
        first = 0
        while first < record.entries:
            entries = await read(first)
            if not entries or (first and (await grain.status()).seed != record.seed):  # deleted, or restarted
                break
            # Later entries are newer than the status.
            await call_outside_task(loop, partial(reader.add_all, entries[: record.entries - first]))
            first += len(entries)
        if values is not None:
            history.hidden_keys = values.hidden_keys
            if record.state == "done" and (ending := (await grain.result()).ending) is not None:
                history.result = values.result(ending.payload)
    finally:
        if values is not None:
            await asyncio.shield(call_outside_task(loop, values.close))
    return history


class _Reader:
    """Adds journal entries to a history."""

    def __init__(self, history: History, values: RunValues | None) -> None:
        self._history, self._values = history, values
        self._steps: dict[tuple[str, int], StepSeen] = {}
        self._waits: dict[int, WaitSeen] = {}
        self._children: dict[str, ChildSeen] = {}

    def add_all(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            self._add(entry, None if self._values is None else self._values.of(entry))

    def _add(self, entry: Entry, value: object) -> None:
        history, received, at = self._history, entry.input, from_us(entry.at_us)
        match received:
            case Start():
                history.arguments = value
            case AttemptEnded():
                step = self._steps[received.id.name, received.id.count]
                step.attempts[-1] = AttemptSeen(step.attempts[-1].started_at, at, received.outcome, received.error)
                step.result = value
                if received.child:
                    self._child(received.child, at).started_at = step.attempts[-1].started_at
            case ChildEnded():
                child = self._child(received.run_id, at)
                child.ended_at, child.state, child.error = at, received.state, received.error
            case Signal():
                history.events.append(EventSeen("signal", at, received.name, value))
            case Timer() if entry.decision is not None and entry.decision.restored and not entry.decision.fired_before:
                pass  # no timer has fired: this input only hands the method signals that earlier code could not decode
            case Timer():
                history.events.append(EventSeen("timer", at))
            case Cancel():
                history.events.append(EventSeen("cancel", at))
        if entry.decision is not None:
            self._add_decision(entry.decision)

    def _add_decision(self, decision: Decision) -> None:
        at = from_us(decision.at_us)
        for started in decision.started:
            if (key := (started.id.name, started.id.count)) not in self._steps:
                self._steps[key] = StepSeen(*key, started.kind)
                self._history.steps.append(self._steps[key])
            self._steps[key].attempts.append(AttemptSeen(at))
        for number, signal in decision.waits:
            self._waits[number] = WaitSeen(signal, at)
            self._history.waits.append(self._waits[number])
        for number in decision.ended_waits:
            if (wait := self._waits.pop(number, None)) is not None:  # changed code may have added a wait
                wait.ended_at = at

    def _child(self, run_id: str, at: datetime) -> ChildSeen:
        if run_id not in self._children:
            self._children[run_id] = ChildSeen(run_id, at)
            self._history.children.append(self._children[run_id])
        return self._children[run_id]
