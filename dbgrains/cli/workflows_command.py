"""`dbgrains workflows`: list, show and repair the runs of workflows."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec
import typer
from msgspec.structs import replace

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, inspects_cluster, who_asks
from dbgrains.cli.output import (
    EXIT_GOOD,
    EXIT_PROBLEM_FOUND,
    FittingTable,
    carry_out,
    console,
    counted,
    say,
    show_json,
    table,
)
from dbgrains.errors import ClusterStateError
from dbgrains.workflows.operations.client import ALARMS, RunInspector
from dbgrains.workflows.operations.messages import PAGE_RUNS, Command, ListRuns, RunRow, Timeline
from dbgrains.workflows.search import CAUSES, FILTERS, STATES, state_named

_REPLIES: Final[dict[Command, tuple[str, str]]] = {
    "retry": ("Retrying {}.", "{} is not blocked, paused or in a backoff."),
    "cancel": ("Requested the cancellation of {}.", "{} has already ended."),
    "terminate": ("Terminated {}.", "{} has already ended."),
    "delete": ("Deleted {}.", "{} does not exist."),
}
"""For each command, the text if it has changed the run, and the text if it has not."""

_DUE: Final = {"waiting": "Next timer", "paused": "Resumes"}


class _Report(NamedTuple):
    data: object
    text: list[str | FittingTable]
    has_problem: bool


_Work: TypeAlias = Callable[[RunInspector], Awaitable[_Report]]


@inspects_cluster()
def workflows(
    address: Address,
    name: Annotated[
        str,
        typer.Argument(
            metavar="[WORKFLOW | RUN]", help="A workflow, such as order.fulfil, or the id of a run.", show_default=False
        ),
    ] = "",
    state: Annotated[str, typer.Option(help=f"List only runs in one state: {', '.join(FILTERS)}.")] = "",
    identity: Annotated[str, typer.Option(help="List only the runs of the grain with this identity.")] = "",
    limit: Annotated[int, typer.Option(min=0, help="Maximum number of runs to list; 0 for all.")] = PAGE_RUNS,
    values: Annotated[bool, typer.Option("--values", help="Show the run's arguments, signals and results.")] = False,
    signal: Annotated[str, typer.Option(metavar="NAME", help="Send this signal to the run.")] = "",
    data: Annotated[str, typer.Option(metavar="JSON", help="The value of the signal.")] = "",
    key: Annotated[str, typer.Option(help="An idempotency key for the signal.")] = "",
    retry: Annotated[bool, typer.Option("--retry", help="Resume a blocked, paused or failing run.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the run, and let it clean up.")] = False,
    terminate: Annotated[bool, typer.Option("--terminate", help="End the run without its cleanup steps.")] = False,
    delete: Annotated[bool, typer.Option("--delete", help="Permanently delete a run that has ended.")] = False,
    as_json: AsJson = False,
) -> None:
    """List, show and repair workflow runs.

    Without an argument, counts the runs of each workflow. With a workflow, lists its runs. With the id of a run, shows
    its history or changes it. Times are in UTC.

    Exits with 1 if the output has a run that needs repair, or if a change does not apply to the run.
    """
    flags: dict[Command, bool] = {"retry": retry, "cancel": cancel, "terminate": terminate, "delete": delete}
    commands: list[Command] = [command for command, is_given in flags.items() if is_given]
    for_run = [f"--{option}" for option, given in (*flags.items(), ("signal", signal), ("values", values)) if given]
    is_run = "/" in name
    if len(for_run) > 1:
        raise typer.BadParameter(f"give only one of {', '.join(for_run)}")
    if for_run and not is_run:
        raise typer.BadParameter(f"{for_run[0]} needs the id of a run; `dbgrains workflows WORKFLOW` lists them")
    if (state or identity) and (is_run or not name):
        raise typer.BadParameter("--state and --identity need a workflow; `dbgrains workflows` lists them")
    if (data or key) and not signal:
        raise typer.BadParameter("--data and --key need --signal NAME")

    work: _Work = _count
    if commands:
        work = partial(_change, run_id=name, command=commands[0])
    elif signal:
        work = partial(_signal, run_id=name, name=signal, value=_parse_data(data), key=key or None)
    elif is_run:
        work = partial(_show, run_id=name, with_values=values)
    elif name:
        work = partial(_list, workflow=name, state=state, identity=identity or None, limit=limit or sys.maxsize)
    report = carry_out(lambda: _connected(address, work), as_json=as_json)
    _print(report, as_json=as_json)
    sys.exit(EXIT_PROBLEM_FOUND if report.has_problem else EXIT_GOOD)


def _parse_data(data: str) -> object:
    try:
        # The round trip rejects JSON that a message cannot carry, such as a huge integer.
        return msgspec.msgpack.decode(msgspec.msgpack.encode(msgspec.json.decode(data or "null")))
    except (ValueError, OverflowError, RecursionError, msgspec.DecodeError) as error:
        raise typer.BadParameter(f"""--data: {error}; expected JSON, such as true or '"text"'""") from None


async def _connected(address: Address, work: _Work) -> _Report:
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
    has_problem = any(one.get(alarm) for one in counts.values() for alarm in ALARMS)
    return _Report(counts, [shown, *notes], has_problem=has_problem)


async def _list(runs: RunInspector, *, workflow: str, state: str, identity: str | None, limit: int) -> _Report:
    request = ListRuns(workflow, state_named(state), identity)
    rows: list[RunRow] = []
    while True:
        page = await runs.page(replace(request, count=min(limit - len(rows), PAGE_RUNS)))
        rows += page.runs
        if page.next is None or len(rows) >= limit:
            break
        request = replace(request, after=page.next)
    # A table would wrap the ids, which operators need to copy.
    text: list[str | FittingTable] = [f"{counted(len(rows), 'run')} of {workflow}"]
    for row in rows:
        text.append(f"{row.cause or row.state:<10} {_time(row.started_at):<19}  {row.id}")
        if row.problem:
            text.append(f"{'':<10} {row.problem.splitlines()[0]}")
    if page.next is not None:
        text.append("There are more runs. Use --state, --identity or --limit.")
    return _Report(rows, text, has_problem=any((row.cause or row.state) in ALARMS for row in rows))


async def _show(runs: RunInspector, *, run_id: str, with_values: bool) -> _Report:
    timeline = await runs.timeline(run_id, with_values=with_values)
    run = timeline.run
    facts = {
        "Run": run.id,
        "State": f"{run.state} ({run.cause})" if run.cause else run.state,
        "Problem": run.problem,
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
    changed = await runs.change(run_id, command, asked_by=who_asks())
    done, skipped = _REPLIES[command]
    text = (done if changed else skipped).format(run_id)
    return _Report({"id": run_id, "changed": changed}, [text], has_problem=not changed)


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
