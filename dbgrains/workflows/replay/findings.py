"""Findings: likely mistakes in a workflow's method. They do not block its run, because the code may be right."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterable
from itertools import islice
from types import GeneratorType
from typing import Final, Literal, NamedTuple, TypeAlias

from dbgrains.workflows.replay.unwinding import await_chain

FindingKind: TypeAlias = Literal[
    "changed_arguments",
    "changed_wait",
    "unordered_loop",
    "failed_gather",
    "long_journal",
    "own_start",
    "dropped_signal",
]

FINDINGS_MAX: Final = 100
"""Further findings of one execution are dropped."""

_MESSAGES: Final[dict[FindingKind, str]] = {
    "changed_arguments": (
        "a replay gave a workflow step other values than it ran with. Compute ids, times, prices and the order of a "
        "set in a step"
    ),
    "changed_wait": (
        "a replay may have changed the outcome of a wait that dbgrains 0.4.0 has recorded. Check the run, and restore "
        "any duration or signal that you have edited"
    ),
    "unordered_loop": "a workflow starts steps in a loop over a set, whose order differs between processes. Sort it",
    "failed_gather": (
        "a `gather` in a workflow has failed while other branches continue, so cleanup may miss their steps. Use "
        "`asyncio.TaskGroup`"
    ),
    "long_journal": (
        "a workflow's journal is half full, and its run blocks when it is full. Return less data from steps, or "
        "continue with `workflow.restart`"
    ),
    "own_start": (
        "a workflow has started its own key, and got its existing run. To run again, use another key or "
        "`return workflow.restart(...)`"
    ),
    "dropped_signal": (
        "a run has too many signals that do not decode, and has dropped the oldest. Fix their sender, or the type in "
        "`workflow.wait`"
    ),
}

_SET_ITERATOR: Final = type(iter(set[object]()))
_ADAPTERS: Final = (enumerate, filter, islice, GeneratorType)
_ADAPTERS_MAX: Final = 4
"""How deeply nested adapters are searched."""


class Finding(NamedTuple):
    kind: FindingKind
    step: str = ""
    """The name of the step, if it concerns one."""

    @property
    def message(self) -> str:
        return _MESSAGES[self.kind]


OWN_START: Final = Finding("own_start")


class Findings:
    def __init__(self) -> None:
        self.all: list[Finding] = []
        self._taken = 0

    def add(self, finding: Finding) -> None:
        if len(self.all) < FINDINGS_MAX and finding not in self.all:
            self.all.append(finding)

    def take_new(self) -> list[Finding]:
        """The findings that no earlier call has returned."""
        new, self._taken = self.all[self._taken :], len(self.all)
        return new


def is_in_unordered_loop(coroutine: object) -> bool:
    """True if this suspended coroutine, or one that it awaits, iterates over a set whose order is not repeatable.

    The iterator of a `for` has no name, but it is among the objects that its coroutine refers to.
    """
    holders: Iterable[object] = await_chain(coroutine)
    for _ in range(_ADAPTERS_MAX):
        held = gc.get_referents(*holders)
        iterators = [one for one in held if type(one) is _SET_ITERATOR]
        if iterators and any(map(_is_unordered, gc.get_referents(*iterators))):
            return True
        if not (holders := [one for one in held if type(one) in _ADAPTERS]):
            break
    return False


def _is_unordered(items: set[object]) -> bool:
    """Numbers and a workflow's tasks have the same hashes in every process. One item stands for all."""
    return len(items) > 1 and not isinstance(next(iter(items)), int | float | asyncio.Task)
