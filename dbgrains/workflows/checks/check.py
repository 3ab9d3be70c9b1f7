"""Predicts what a deployment does to a stored run, by replaying its journal on a cluster that never starts.

This follows `Driver.resume` up to its write. No attempt is taken from the execution, so no step runs.
`tests/simulation/workflows/check.py` compares the two.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from typing import Literal, NamedTuple

import msgspec

from dbgrains.workflows.checks.signal_check import SignalCheck
from dbgrains.workflows.names import RunName
from dbgrains.workflows.records import Cancel, Entry, Record, Timer
from dbgrains.workflows.replay.loop import call_outside_task
from dbgrains.workflows.runs.hosting import Workflows
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.workflows.replay.execution import Execution

CheckOutcome = Literal[
    "blocks", "missing", "unreadable", "stays_blocked", "ends", "fires_timer", "resumes", "continues"
]


class RunCopy(NamedTuple):
    """The stored data of an unfinished run."""

    name: RunName
    record: Record
    journal: Sequence[Entry]


class UnreadableRun(NamedTuple):
    name: RunName
    reason: str


class Prediction(msgspec.Struct, frozen=True):
    """The result for one run. Its fields are the output of `--json`."""

    id: str
    outcome: CheckOutcome
    detail: str = ""
    warnings: list[str] = []
    partly_checked: bool = False
    """True if it has an inexact decision, which lacks the timers that fired."""
    undecodable_signals: list[str] = []
    """Describes the unread signals that would be skipped."""


class RunChecker:
    """Predicts what deploying a program would do to stored workflow runs, by replaying their journals with its code."""

    def __init__(self, program: CoreCluster) -> None:
        self.program = program
        self.hosts = next((extension.hosts for extension in program.extensions if isinstance(extension, Workflows)), {})

    async def predict(self, run: RunCopy | UnreadableRun, now_us: int) -> Prediction:
        """The outcome if the run woke at `now_us` with this program's code."""
        if run.name.kind not in self.hosts:
            return Prediction(run.name.id, "missing")
        if isinstance(run, UnreadableRun):
            return Prediction(run.name.id, "unreadable", run.reason)
        if run.record.has_diverged:
            return Prediction(run.name.id, "stays_blocked", run.record.problem)
        return await call_outside_task(asyncio.get_running_loop(), lambda: self._replay(run, now_us))

    def _replay(self, run: RunCopy, now_us: int) -> Prediction:
        """Run the new code on the recorded inputs of one run, as its next activation would. No step is executed."""
        with closing(self.hosts[run.name.kind].offline_execution(self.program, run.name, run.record)) as execution:
            execution.has_cancellation = any(isinstance(entry.input, Cancel) for entry in run.journal)
            for entry in run.journal:
                if execution.deliver(entry, now_us) is None:
                    break  # the run is blocked, for example because the code no longer matches its journal
            fires_timer = _has_overdue_timer(execution, run.record, now_us)
            decodes_rejected_signal = not execution.problem and bool(execution.signals.restorable())
            if fires_timer or decodes_rejected_signal:
                # The real run would continue right away, with an input that only advances its clock. Do the same.
                execution.deliver(Entry(max(now_us, run.record.updated_us), Timer()), now_us)
            outcome, detail = _outcome_of(execution, run.record, fires_timer=fires_timer)
            warnings = [
                f"{finding.step}: {finding.message}" if finding.step else finding.message
                for finding in execution.findings.all
            ]
            signals = SignalCheck(self.hosts[run.name.kind], self.program)
            if not (execution.problem or execution.ending):
                signals.check(execution, run.journal)
            return Prediction(
                run.name.id,
                outcome,
                detail,
                warnings=warnings + sorted(signals.warnings),
                undecodable_signals=sorted(signals.problems),
                partly_checked=any(entry.decision and not entry.decision.is_exact for entry in run.journal),
            )


def _has_overdue_timer(execution: Execution, record: Record, now_us: int) -> bool:
    """False for a timer that the deployed code fires at the same time. An old export has many of those."""
    timer_us = execution.loop.next_timer_us
    if execution.problem or timer_us is None or timer_us > now_us:
        return False
    return timer_us != record.timer_us or record.state == "blocked"


def _outcome_of(execution: Execution, record: Record, *, fires_timer: bool) -> tuple[CheckOutcome, str]:
    was_blocked = record.state == "blocked"
    if execution.problem:
        return "stays_blocked" if was_blocked else "blocks", execution.problem
    if (ending := execution.ending) is not None:
        return "ends", f"{ending.state}: {ending.error}" if ending.error else ending.state
    if execution.restart is not None:
        return "ends", "it restarts, and its next round is not checked"
    if execution.usage.problem:
        return "stays_blocked", execution.usage.problem
    if fires_timer:
        return "fires_timer", ""
    return "resumes" if was_blocked else "continues", ""
