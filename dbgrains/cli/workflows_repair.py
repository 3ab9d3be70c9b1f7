"""`dbgrains workflows WORKFLOW --retry`, `--cancel` and `--delete`: change a selection of runs."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass, field
from typing import Final

import typer

from dbgrains.cli.options import who_asks
from dbgrains.cli.output import EXIT_COULD_NOT_RUN, could_not_run, counted, say
from dbgrains.errors import ActivationFailedError, DbgrainsError, GrainError
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.messages import Command
from dbgrains.workflows.search import Filter

DEFAULT_STATES: Final[dict[Command, tuple[Filter, ...]]] = {
    "retry": ("blocked", "paused", "failing"),
    "cancel": ("running", "waiting", "paused", "blocked"),
    "delete": ("done", "failed", "cancelled"),
}
"""The commands that take a selection, and the states that they select without --state."""

CHANGES_MAX: Final = 20
"""Concurrent changes: well below the number of operators' requests that one member serves."""

PROGRESS_RUNS: Final = 50 * CHANGES_MAX


@dataclass(slots=True)
class Repair:
    """The outcome for each selected run."""

    changed: list[str] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)
    untried: list[str] = field(default_factory=list)

    def lines(self) -> list[str]:
        total = len(self.changed) + len(self.problems) + len(self.untried)
        lines = [f"{run_id}: {problem}" for run_id, problem in self.problems.items()]
        lines.append(f"Changed {len(self.changed):,} of {counted(total, 'run')}.")
        if self.untried:
            lines.append(f"Stopped before the last {len(self.untried):,}. Fix the error above, and repeat the command.")
        return lines


def confirm(action: str, *, as_json: bool) -> None:
    """Exit unless the operator agrees."""
    if as_json or not sys.stdin.isatty():
        could_not_run(f"This would {action}. Add --yes to confirm.", "UsageError", as_json=as_json)
    if not typer.confirm(f"This will {action}. Continue?"):
        sys.exit(EXIT_COULD_NOT_RUN)


async def change_all(runs: RunInspector, run_ids: list[str], command: Command) -> Repair:
    """Continue after the error of a single run. Stop after any other, such as an outage, which would affect all."""
    repair, asked_by = Repair(), who_asks()

    async def change(run_id: str) -> bool:
        """False to stop."""
        try:
            if await runs.change(run_id, command, asked_by=asked_by):
                repair.changed.append(run_id)
            else:
                repair.problems[run_id] = "the command does not apply to its state"
        except DbgrainsError as error:
            repair.problems[run_id] = str(error)
            return isinstance(error, GrainError | ActivationFailedError)
        return True

    for first in range(0, len(run_ids), CHANGES_MAX):
        if first and first % PROGRESS_RUNS == 0:
            say(f"{first:,} of {len(run_ids):,} runs...", stderr=True)
        if not all(await asyncio.gather(*map(change, run_ids[first : first + CHANGES_MAX]))):
            repair.untried = run_ids[first + CHANGES_MAX :]
            break
    return repair
