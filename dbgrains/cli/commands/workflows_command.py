"""`dbgrains workflows`: list, show and repair the runs of workflows."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import Annotated, Final, NamedTuple

import msgspec
import typer

from dbgrains.cli.commands.workflows_check import check_runs
from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster, who_asks
from dbgrains.cli.output import (
    EXIT_COULD_NOT_RUN,
    EXIT_GOOD,
    EXIT_PROBLEM_FOUND,
    FittingTable,
    carry_out,
    console,
    could_not_run,
    counted,
    say,
    show_json,
    table,
)
from dbgrains.cli.past_time import parse_past_time
from dbgrains.errors import ActivationFailedError, ClusterStateError, ConfigError, DbgrainsError, GrainError
from dbgrains.workflows.listing.search import CAUSES, FILTERS, STATES, Filter, state_named
from dbgrains.workflows.operations.client import ALARMS, RunInspector, cancellation_delay, signal_value
from dbgrains.workflows.operations.messages import PAGE_RUNS, Command, RunRow, Timeline
from dbgrains.workflows.operations.selection import Selection

_REPLIES: Final[dict[Command, tuple[str, str]]] = {
    "retry": ("Retrying {}.", "{} is not blocked, paused or in a backoff. For a failed run, add --state failed."),
    "retry_failed": ("Retrying {}.", "{} has not failed."),
    "cancel": ("Requested the cancellation of {}.", "{} has already ended."),
    "terminate": ("Terminated {}.", "{} has already ended."),
    "delete": ("Deleted {}.", "{} does not exist."),
}
"""For each command, the text if it has changed the run, and the text if it has not."""

_DUE: Final = {"waiting": "Next timer", "paused": "Resumes"}

DEFAULT_STATES: Final[dict[Command, tuple[Filter, ...]]] = {
    "retry": ("blocked", "paused", "failing"),
    "cancel": ("running", "waiting", "paused", "blocked"),
    "delete": ("done", "failed", "cancelled"),
}
"""The commands that take a selection, and the states that they select without --state."""

CHANGES_MAX: Final = 20
"""Concurrent changes: well below the number of operators' requests that one member serves."""

PROGRESS_RUNS: Final = 50 * CHANGES_MAX


class _Report(NamedTuple):
    data: object
    text: list[str | FittingTable]
    has_problem: bool


type _Work = Callable[[RunInspector], Awaitable[_Report]]


@inspects_cluster()
def workflows(
    address: Address,
    name: Annotated[
        str,
        typer.Argument(
            metavar="[WORKFLOW | RUN]", help="A workflow, such as order.fulfil, or the id of a run.", show_default=False
        ),
    ] = "",
    state: Annotated[str | None, typer.Option(help=f"Select runs in one state: {', '.join(FILTERS)}.")] = None,
    identity: Annotated[str | None, typer.Option(help="Select the runs of the grain with this identity.")] = None,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Select runs that ended since this age or time, such as 1h or 14:30, and unfinished ones that started "
            "since.",
        ),
    ] = None,
    older_than: Annotated[
        str | None, typer.Option(metavar="AGE", help="Select runs that started longer ago than this, such as 12h.")
    ] = None,
    limit: Annotated[
        int | None, typer.Option(min=0, help=f"Maximum number of runs; 0 for all. A list has {PAGE_RUNS} by default.")
    ] = None,
    values: Annotated[bool, typer.Option("--values", help="Show the run's arguments, signals and results.")] = False,
    signal: Annotated[str, typer.Option(metavar="NAME", help="Send this signal to the run.")] = "",
    data: Annotated[str, typer.Option(metavar="JSON", help="The value of the signal.")] = "",
    key: Annotated[str, typer.Option(help="An idempotency key for the signal.")] = "",
    retry: Annotated[bool, typer.Option("--retry", help="Resume a blocked, paused or failing run.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the run, and let it clean up.")] = False,
    terminate: Annotated[bool, typer.Option("--terminate", help="End the run without its cleanup steps.")] = False,
    delete: Annotated[bool, typer.Option("--delete", help="Permanently delete a run that has ended.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Change the selected runs without confirmation.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Replay unfinished runs against --program.")] = False,
    as_json: AsJson = False,
) -> None:
    """List, show and repair workflow runs.

    Without an argument, counts the runs of each workflow. With a workflow, --state or --since, lists runs, latest
    first: by their end, or by their start if they have not ended. With the id of a run, shows its history or changes
    it. A history has the latest 500 steps, waits, children and events.

    --since and --older-than take an age such as 90s, 1h30m or "2 days", or a time such as 14:30, yesterday or
    2026-12-24T18:00+01:00. Times without an offset are in UTC.

    With a workflow, --retry, --cancel and --delete change all selected runs, once you have confirmed their number.
    --retry resumes failed runs only with --state failed, and declined ones with --state declined. A run that refuses
    the change is reported and skipped. An outage stops the command early.

    Without --state, --retry selects the blocked, paused and failing runs, --cancel those that have not ended, and
    --delete those that have.

    Exits with 1 if the output has a run that needs repair, or if a change does not apply to the run.

    --check replays the unfinished runs of the cluster, or of the workflow or export file in the argument, against the
    code of --program. It runs no step and changes no run. It exits with 1 if runs would block, have no workflow or
    skip a signal, or if reminders or jobs could not run.

    Name a workflow for --check if several programs share the cluster. With an export file, the program still needs a
    redis= or postgres= URL, but the check does not connect to it.
    """
    flags: dict[Command, bool] = {"retry": retry, "cancel": cancel, "terminate": terminate, "delete": delete}
    command: Command | None = next((command for command, is_given in flags.items() if is_given), None)
    for_run = [f"--{option}" for option, given in (*flags.items(), ("signal", signal), ("values", values)) if given]
    if check:
        if any((for_run, state, identity, since, older_than, limit, data, key)):
            raise typer.BadParameter("--check takes only a workflow or an export file; remove the other options")
        check_runs(address, name, as_json=as_json)
    is_run = "/" in name
    if len(for_run) > 1:
        raise typer.BadParameter(f"give only one of {', '.join(for_run)}")
    if for_run and not is_run and not (name and command in DEFAULT_STATES):
        raise typer.BadParameter(f"{for_run[0]} needs the id of a run; `dbgrains workflows WORKFLOW` lists them")
    if retry and state in ("failed", "declined"):
        command = "retry_failed"
    has_filter = bool(identity or older_than or since is not None or (state and command != "retry_failed"))
    if has_filter and is_run:
        raise typer.BadParameter("--state, --identity, --since and --older-than need a workflow, not the id of a run")
    if (data or key) and not signal:
        raise typer.BadParameter("--data and --key need --signal NAME")

    work: _Work = _count
    if command and is_run:
        work = partial(_change, run_id=name, command=command)
    elif command:
        selection = _selection(name, state, identity, since, older_than, command)
        select = partial(selection.rows, limit=limit or sys.maxsize)
        confirmed = None
        if not yes:
            confirmed = {row.id for row in carry_out(lambda: _connected(address, select), as_json=as_json)}
        if confirmed:
            confirm(f"{for_run[0].removeprefix('--')} {counted(len(confirmed), 'run')} of {name}", as_json=as_json)
        work = partial(_change_selected, select=select, confirmed=confirmed, command=command)
    elif signal:
        work = partial(_signal, run_id=name, name=signal, value=_parse_data(data), key=key or None)
    elif is_run:
        work = partial(_show, run_id=name, with_values=values)
    elif name or has_filter:
        limit = PAGE_RUNS if limit is None else limit or sys.maxsize
        work = partial(_list, selection=_selection(name, state, identity, since, older_than), limit=limit)
    report = carry_out(lambda: _connected(address, work), as_json=as_json)
    _print(report, as_json=as_json)
    sys.exit(EXIT_PROBLEM_FOUND if report.has_problem else EXIT_GOOD)


def _selection(
    workflow: str,
    state: str | None,
    identity: str | None,
    since: str | None,
    older_than: str | None,
    command: Command | None = None,
) -> Selection:
    """Translate the options into a filter for runs. `command` is the repair to apply, or None to list the runs."""
    if command and "" in (state, identity):  # such as an unset shell variable
        raise typer.BadParameter("--state or --identity is empty; to select all runs, omit it")
    try:
        # Without --state, a repair selects its default states, and a listing selects all.
        states = DEFAULT_STATES[command] if command and not state else (state_named(state or ""),)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None
    now = datetime.now(UTC)
    return Selection(
        workflow=workflow,
        states=states,
        identity=identity or None,
        started_before=None if older_than is None else parse_past_time("--older-than", older_than, now),
        since=None if since is None else parse_past_time("--since", since, now),
        latest_first=command is None or since is not None,
        # A declined run, such as a refused payment, also has the state "failed". Retrying the runs that an outage has
        # failed must not retry it.
        skips_declined=command == "retry_failed" and state == "failed",
        # `cache` prints the notice only once.
        report_sorting=cache(partial(say, "Sorting the runs of an earlier release, once...", stderr=True)),
    )


def _parse_data(data: str) -> object:
    try:
        return signal_value(data)
    except ConfigError as error:
        raise typer.BadParameter(f"--data: {error}") from None


async def _connected[T](address: Address, work: Callable[[RunInspector], Awaitable[T]]) -> T:
    async with observing(address) as observer:
        if not observer.members:
            raise ClusterStateError(f"cluster {address.cluster!r} has no members: is its name right?")
        return await work(RunInspector(observer.cluster, address.timeout_s))


def _print(report: _Report, *, as_json: bool) -> None:
    if as_json:
        show_json(msgspec.to_builtins(report.data))
        return
    for part in report.text:
        if isinstance(part, str):
            say(part)
        else:
            console().print(part)


async def _count(runs: RunInspector) -> _Report:
    counts = await runs.counts()
    shown = table(counted(len(counts), "workflow"), "workflow", *(f">{state}" for state in STATES))
    for name, by_state in counts.items():
        shown.add_row(name, *(f"{by_state[state]:,}" for state in STATES))
    notes = [
        f"{counted(by_state[cause], f'{cause} run')} of {name}"
        for name, by_state in counts.items()
        for cause in (*CAUSES, "unhosted")
        if by_state[cause]
    ]
    has_problem = any(by_status.get(alarm) for by_status in counts.values() for alarm in ALARMS)
    return _Report(counts, [shown, *notes], has_problem=has_problem)


async def _list(runs: RunInspector, *, selection: Selection, limit: int) -> _Report:
    found = await selection.rows(runs, limit + 1)
    rows = found[:limit]
    # A table would wrap the ids, which operators need to copy.
    text: list[str | FittingTable] = [f"{counted(len(rows), 'run')} of {selection.workflow or 'all workflows'}"]
    for row in rows:
        text.append(f"{row.cause or row.state:<10} {_time(row.listed_at):<19}  {row.id}")
        if row.problem:
            text.append(f"{'':<10} {row.problem.splitlines()[0]}")
    if len(found) > limit:
        text.append("There are more runs. Use --state, --since, --identity or --limit.")
    return _Report(rows, text, has_problem=any((row.cause or row.state) in ALARMS for row in rows))


async def _show(runs: RunInspector, *, run_id: str, with_values: bool) -> _Report:
    timeline = await runs.timeline(run_id, with_values=with_values)
    run = timeline.run
    delay = cancellation_delay(run.state, "--terminate", timeline.rows)
    facts = {
        "Run": run.id,
        "State": f"{run.state} ({run.cause})" if run.cause else run.state,
        "Problem": run.problem,
        "Cancel": (delay or "Requested.") if timeline.is_cancelling else "",
        "Parent": timeline.parent,
        "Started": _time(run.started_at),
        _DUE.get(run.state, "Kept until"): _time(timeline.due_at),
        "Arguments": _value(timeline.arguments),
        "Result": _value(timeline.result),
    }
    lines = []
    for title, fact in facts.items():
        for index, line in enumerate(fact.splitlines()):
            label = f"{title}:" if index == 0 else ""
            lines.append(f"{label:<12}{line}")
    return _Report(timeline, [*lines, _history(timeline)], has_problem=(run.cause or run.state) in ALARMS)


def _history(timeline: Timeline) -> FittingTable:
    title = f"History, without the first {counted(timeline.omitted, 'row')}" if timeline.omitted else "History"
    shown = table(title, "time (UTC)", "what", ">duration", "outcome")
    for row in timeline.rows:
        omitted_attempts = row.attempts - len(row.periods)
        for index, period in enumerate(row.periods):
            attempt = omitted_attempts + index + 1
            what = f"  attempt {attempt}" if index else f"{row.type} {row.name}"
            duration = _duration((period.ended_at or timeline.until) - period.started_at) if period.outcome else ""
            outcome = ": ".join(filter(None, (period.outcome, period.error or _value(row.value))))
            shown.add_row(_time(period.started_at), what, duration, outcome)
    return shown


async def _change(runs: RunInspector, *, run_id: str, command: Command) -> _Report:
    reply = await runs.change(run_id, command, asked_by=who_asks())
    done, skipped = _REPLIES[command]
    data: dict[str, object] = {"id": run_id, "changed": reply.changed}
    text = (done if reply.changed else skipped).format(run_id)
    if delay := cancellation_delay(reply.state, "--terminate"):
        data["note"], text = delay, f"{text} {delay}"
    return _Report(data, [text], has_problem=not reply.changed)


async def _change_selected(
    runs: RunInspector,
    *,
    select: Callable[[RunInspector], Awaitable[list[RunRow]]],
    confirmed: set[str] | None,
    command: Command,
) -> _Report:
    """Runs may have entered or left the selection during the prompt. Those are not changed."""
    run_ids = [row.id for row in await select(runs) if confirmed is None or row.id in confirmed]
    repair = await change_all(runs, run_ids, command)
    return _Report(repair, [*repair.lines()], has_problem=bool(repair.problems))


@dataclass(slots=True)
class Repair:
    """The outcome for each selected run."""

    changed: list[str] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)
    untried: list[str] = field(default_factory=list)
    notes: dict[str, str] = field(default_factory=dict)
    """For the changed runs whose cancellation waits."""

    def lines(self) -> list[str]:
        total = len(self.changed) + len(self.problems) + len(self.untried)
        lines = [f"{run_id}: {text}" for run_id, text in (self.notes | self.problems).items()]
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
            reply = await runs.change(run_id, command, asked_by=asked_by)
            if delay := cancellation_delay(reply.state, "--terminate"):
                repair.notes[run_id] = delay
            if reply.changed:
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


async def _signal(runs: RunInspector, *, run_id: str, name: str, value: object, key: str | None) -> _Report:
    await runs.signal(run_id, name, value, key=key, asked_by=who_asks())
    return _Report({"id": run_id, "signal": name}, [f"Sent {name!r} to {run_id}."], has_problem=False)


def _time(at: datetime | None) -> str:
    return "" if at is None else f"{at:%Y-%m-%d %H:%M:%S}"


def _duration(time: timedelta) -> str:
    seconds = time.total_seconds()
    return f"{seconds:.3f} s" if time < timedelta(minutes=1) else str(timedelta(seconds=round(seconds)))


def _value(value: object) -> str:
    return "" if value is None else json.dumps(value, ensure_ascii=False)
