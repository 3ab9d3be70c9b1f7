"""Signals: the signals that a run has received, but not consumed.

A wait *rejects* a signal that does not decode as its type, and takes the next one. That may be a sender's mistake, or
a faulty deployment, so the signal is set aside. A replay cannot change the past, and rejects it again. But if the wait
could decode it now, the signal is *restored* to its queue before the next new input. The decision records both events.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from dbgrains.workflows.records import Signal
from dbgrains.workflows.replay.findings import Finding, Findings
from dbgrains.workflows.replay.task import WorkflowTask

REJECTED_MAX: Final = 1000
REJECTED_BYTES_MAX: Final = 4_000_000
"""Beyond either limit, the oldest rejected signal is dropped. Each restart copies them all, so they must be bounded."""

DECODES_NOW: Final = ""
"""The problem of a rejected signal that the current code can decode, and that is therefore restorable."""


class Received(NamedTuple):
    """Sorts in the order of arrival."""

    entry: int
    signal: Signal


@dataclass(slots=True)
class _Rejected:
    signal: Signal
    problem: str
    """The reason why it does not decode, or `DECODES_NOW`."""


class Signals:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._queues = defaultdict[str, asyncio.PriorityQueue[Received]](asyncio.PriorityQueue)
        self._rejected: dict[int, _Rejected] = {}
        """By entry, in the order of rejection."""
        self._in_tasks: dict[WorkflowTask, Received] = {}

    def put(self, received: Received) -> None:
        self._queues[received.signal.name].put_nowait(received)

    async def get(self, name: str) -> Received:
        return await self._queues[name].get()

    def is_queued(self, name: str) -> bool:
        return not self._queues[name].empty()

    def note_taken(self, received: Received, task: WorkflowTask | None) -> None:
        """A wait has returned this signal. `task` is set if the wait is a task of its own, which may stay unread."""
        if task is not None:
            self._in_tasks[task] = received
        for rejection in self._rejected.values():
            if rejection.signal.name == received.signal.name and not rejection.signal.is_overtaken:
                rejection.signal = replace(rejection.signal, is_overtaken=True)

    # --- rejected signals -----------------------------------------------------------------------------------

    def set_aside(self, received: Received, problem: str) -> None:
        """Keep a rejected signal. With `DECODES_NOW`, it is restorable."""
        self._rejected[received.entry] = _Rejected(received.signal, problem)
        size = sum(len(rejection.signal.payload) for rejection in self._rejected.values())
        while len(self._rejected) > REJECTED_MAX or size > REJECTED_BYTES_MAX:
            size -= len(self._rejected.pop(next(iter(self._rejected))).signal.payload)
            self._findings.add(Finding("dropped_signal"))

    @property
    def has_rejected(self) -> bool:
        return bool(self._rejected)

    @property
    def problem(self) -> str:
        """Describes the oldest rejected signal that no later one has overtaken. Empty if there is none."""
        return next(
            (
                rejection.problem
                for rejection in self._rejected.values()
                if rejection.problem and not rejection.signal.is_overtaken
            ),
            "",
        )

    def problem_of(self, entry: int) -> str:
        """Empty unless the entry has a rejected signal that still does not decode."""
        return self._rejected[entry].problem if entry in self._rejected else ""

    def restorable(self) -> list[int]:
        """The entries of the rejected signals that the current code decodes."""
        return [entry for entry, rejection in self._rejected.items() if rejection.problem == DECODES_NOW]

    def restore(self, entries: Iterable[int]) -> None:
        """After an edit, the replay may not have rejected all of them."""
        for entry in entries:
            if (rejection := self._rejected.pop(entry, None)) is not None:
                self.put(Received(entry, rejection.signal))

    # --- once the execution takes no further input ----------------------------------------------------------

    def take_queued(self) -> list[Received]:
        """Remove and return the signals that no wait has read."""
        return [queue.get_nowait() for queue in self._queues.values() for _ in range(queue.qsize())]

    def take_unconsumed(self) -> list[Signal]:
        """Like `take_queued`, plus the rejected signals, and those in tasks whose end the method has not seen."""
        rejected = [Received(entry, rejection.signal) for entry, rejection in self._rejected.items()]
        unseen = [received for task, received in self._in_tasks.items() if not task.is_observed]
        self._rejected, self._in_tasks = {}, {}
        return [received.signal for received in sorted(self.take_queued() + rejected + unseen)]

    def close(self) -> None:
        """Leave no reference cycle: the context of a task refers to its execution."""
        self._in_tasks.clear()
