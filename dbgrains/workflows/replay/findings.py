"""Findings: likely mistakes in a workflow's method. They do not block its run, because the code may be right.

- A replay of edited code gives a step other values. Digests of its arguments, and of the scalars in its closure, show
  that. They miss other objects in closures, and all closures in inexact decisions.
- A loop over a set starts steps. The set's iterator in the task that requests the step shows that. A list made from a
  set is missed, until a replay differs.
- A `gather` fails before its other branches end. The callback that ends it shows that.
"""

from typing import Final, Literal, NamedTuple

FindingKind = Literal[
    "changed_arguments",
    "changed_wait",
    "unordered_loop",
    "failed_gather",
    "long_journal",
    "own_start",
    "dropped_signal",
    "renamed_field",
]

FINDINGS_MAX: Final = 100
"""Further findings of one execution are dropped."""

_MESSAGES: Final[dict[FindingKind, str]] = {
    "changed_arguments": (
        "a replay gave a workflow step other values than it ran with. Unless you have edited them, compute ids, "
        "times, prices and the order of a set in a step"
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
    "renamed_field": (
        "a field of a recorded result or signal seems to have been renamed, so it loads with its default. Restore its "
        "name, or add an alias"
    ),
    "dropped_signal": (
        "a run has too many signals that do not decode, and has dropped the oldest. Fix their sender, or the type in "
        "`workflow.wait`"
    ),
}


class Finding(NamedTuple):
    kind: FindingKind
    step: str = ""
    """The name of the step, if it concerns one."""

    @property
    def message(self) -> str:
        return _MESSAGES[self.kind]


OWN_START: Final = Finding("own_start")
RENAMED_FIELD: Final = Finding("renamed_field")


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
