"""`dbgrains workflows --check`: check stored runs, reminders and jobs against local code, before it is deployed."""

import os
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final, NoReturn

import msgspec
import typer

from dbgrains.backup.queue_entries import EntriesInDatabase, EntriesInExport
from dbgrains.backup.runs import runs_in_database, runs_in_export
from dbgrains.cli.commands.export_commands import backend_for, progress_reporter
from dbgrains.cli.observer import Address
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, counted, say, show_json
from dbgrains.errors import ConfigError
from dbgrains.jobs.queue.stepped_jobs import REMEDY
from dbgrains.workflows.checks.check import CheckOutcome, Prediction, RunChecker, RunCopy, UnreadableRun
from dbgrains.workflows.checks.entry_check import EntryChecker, EntryOutcome, EntryProblem, StoredEntries
from dbgrains.workflows.replay.probe import check_python

LISTED_MAX: Final = 20
"""The runs or entries that the text names under each heading."""

_HEADINGS: Final[dict[CheckOutcome, str]] = {
    "blocks": "would block",
    "missing": "would have no workflow",
    "unreadable": "could not be read",
    "stays_blocked": "would stay blocked",
    "ends": "would end at once",
    "fires_timer": "would fire an overdue timer",
    "resumes": "would no longer be blocked",
    "continues": "would continue, with warnings",
}


_ENTRY_HEADINGS: Final[dict[EntryOutcome, str]] = {
    "missing": "would have no method or workflow",
    "started": "cannot become a run, because of a commit",
    "has_steps": "would never run again, because of unfinished steps, waits or sleeps",
    "unhosted": "could not be checked, because the program lacks the kind",
}


class RunReport(msgspec.Struct):
    checked: int = 0
    partly_checked: int = 0
    failed: int = 0
    unreadable: int = 0
    runs: list[Prediction] = []
    """Omits the runs that continue without a warning."""
    with_undecodable_signals: int = 0
    entries: list[EntryProblem] = []
    """The reminders and jobs that the program could not call."""

    @property
    def failed_entries(self) -> int:
        """A kind that the program lacks may belong to another program of the cluster."""
        return sum(entry.outcome != "unhosted" for entry in self.entries)

    @property
    def has_problem(self) -> bool:
        return bool(self.failed or self.unreadable or self.with_undecodable_signals or self.failed_entries)

    def add(self, prediction: Prediction) -> None:
        self.checked += prediction.outcome != "unreadable"
        self.unreadable += prediction.outcome == "unreadable"
        self.partly_checked += prediction.partly_checked
        self.failed += prediction.outcome in ("blocks", "missing")
        self.with_undecodable_signals += bool(prediction.undecodable_signals)
        if prediction.outcome != "continues" or prediction.warnings or prediction.undecodable_signals:
            self.runs.append(prediction)


def check_runs(address: Address, source: str, *, as_json: bool) -> NoReturn:
    """`source` is an export file, a workflow, or empty for all runs in the program's database."""
    if address.program is None:
        raise typer.BadParameter("--check needs the code to check; add --program MODULE")
    checker = RunChecker(address.program)
    is_export = bool(source) and source not in checker.hosts
    if is_export and not os.path.isfile(source):  # noqa: PTH113  `Path.is_file` raises for some names
        known = ", ".join(sorted(checker.hosts)) or "it has none"
        raise typer.BadParameter(f"{source!r} is neither an export file nor a workflow of the program ({known})")

    async def check() -> RunReport:
        await check_python()
        if is_export:
            return await _check_export(checker, Path(source))
        return await _check_database(checker, address, source)

    report = carry_out(check, as_json=as_json)
    if as_json:
        show_json(msgspec.to_builtins(report))
    else:
        print_report(report)
    sys.exit(EXIT_PROBLEM_FOUND if report.has_problem else EXIT_GOOD)


async def _check_export(checker: RunChecker, path: Path) -> RunReport:
    try:
        return await check_all(checker, runs_in_export(path), EntriesInExport(path))
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from error


async def _check_database(checker: RunChecker, address: Address, workflow: str) -> RunReport:
    backend = backend_for(address, postgres="")
    await backend.open(is_new=False)
    try:
        entries = EntriesInDatabase(backend, skipped_kinds=checker.hosts)  # runs only have internal jobs
        return await check_all(checker, runs_in_database(backend, workflow), entries, workflow)
    finally:
        await backend.close()


async def check_all(
    checker: RunChecker, runs: AsyncIterator[RunCopy | UnreadableRun], entries: StoredEntries, workflow: str = ""
) -> RunReport:
    report, show_progress = RunReport(), progress_reporter("checked")
    with redirect_stdout(sys.stderr):  # a method may print
        async for run in runs:
            if not report.checked:
                say("Replaying unfinished runs. The code between steps runs, but no step does.", stderr=True)
            report.add(await checker.predict(run, time.time_ns() // 1000))
            show_progress(report.checked)
    problems = EntryChecker(checker.program, checker.hosts, entries).problems()
    report.entries = [problem async for problem in problems if workflow in ("", problem.calls)]
    return report


def print_report(report: RunReport) -> None:
    for outcome, heading in _HEADINGS.items():
        _print_runs([run for run in report.runs if run.outcome == outcome and not run.undecodable_signals], heading)
    _print_runs([run for run in report.runs if run.undecodable_signals], "would skip an unread signal")
    for entry_outcome, heading in _ENTRY_HEADINGS.items():
        entries = [entry for entry in report.entries if entry.outcome == entry_outcome]
        _print_entries(entries, heading, len(entries) if entry_outcome == "has_steps" else LISTED_MAX)
    if report.partly_checked:
        say(
            f"{counted(report.partly_checked, 'run')} could only be partly checked, because dbgrains 0.4.0 did not "
            "record which timers fired. Keep the durations of past sleeps and timeouts."
        )
    failed = f"{report.failed:,}" if report.failed else "none"
    say(f"Checked {counted(report.checked, 'unfinished run')}: {failed} would become blocked or have no workflow.")
    if report.with_undecodable_signals:
        say("Some unread signals would not decode. Give the new fields of their types a default.")
    outcomes = {entry.outcome for entry in report.entries}
    if "has_steps" in outcomes:
        say(f"This release keeps a job with steps, and does not run it. {REMEDY}.")
    if outcomes & {"missing", "started"}:
        say("Some reminders or jobs would not run. Keep their old methods until they have ended, or cancel them.")
    if report.unreadable:
        say("The check is incomplete. Repeat it, or the export, if a run kept changing; restore a damaged run.")


def _print_runs(runs: Sequence[Prediction], heading: str) -> None:
    if runs:
        say(f"{counted(len(runs), 'run')} {heading}:")
    for run in runs[:LISTED_MAX]:
        say(f"  {run.id}")
        warnings = (f"warning: {warning}" for warning in run.warnings)
        for line in (*run.detail.splitlines()[:1], *run.undecodable_signals, *warnings):
            say(f"    {line}")
    _print_rest(len(runs) - LISTED_MAX)


def _print_entries(entries: Sequence[EntryProblem], heading: str, listed_max: int) -> None:
    if entries:
        say(f"{counted(len(entries), 'stored call')} {heading}:")
    for entry in entries[:listed_max]:
        say(f"  {entry.id}: the {entry.role} calls {entry.calls}")
    _print_rest(len(entries) - listed_max)


def _print_rest(count: int) -> None:
    if count > 0:
        say(f"  and {count:,} more; --json lists all")
