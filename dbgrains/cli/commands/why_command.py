"""`dbgrains why`: diagnose why a grain does not respond."""

import asyncio
import sys
from typing import Annotated, Final
from urllib.parse import unquote

import msgspec
import typer

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, GrainName, grain_named, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, json_lines, say, show_json
from dbgrains.errors import DbgrainsError
from dbgrains.management.client.explanation import Explanation, GrainView, explain
from dbgrains.management.client.grain_state import DeniedState, StateView, inspect_state
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.reminders import inspect_reminders

JOBS_SHOWN: Final = 10


@inspects_cluster()
def why(
    identity: GrainName,
    address: Address,
    with_state: Annotated[
        bool, typer.Option("--state", help="Also print its state. Needs operator permission under an access policy.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Diagnose a stuck grain: show its running method, the line where it waits, and its queued calls.

    Follows calls to other grains and detects deadlocks. Does not activate any grain. Also lists the grain's
    failed and overdue jobs.

    Exits with 1 if the grain cannot respond now, or if you lack permission.
    """
    kind, name = grain_named(identity)
    found, state = carry_out(lambda: _explained(address, kind, name, with_state=with_state), as_json=as_json)
    if as_json:
        show_json(msgspec.to_builtins(found) | ({} if state is None else {"state": msgspec.to_builtins(state)}))
    else:
        for sentence in found.findings:
            say(sentence)
        for view in found.grains:
            _show(view)
        if state is not None:
            _show_state(state)
    sys.exit(EXIT_PROBLEM_FOUND if found.is_stuck or isinstance(state, DeniedState) else EXIT_GOOD)


async def _explained(
    address: Address, kind: str, identity: str, *, with_state: bool
) -> tuple[Explanation, StateView | None]:
    async with observing(address) as observer:
        found, jobs = await asyncio.gather(explain(observer, kind, identity), _describe_jobs(observer, kind, identity))
        found.findings.extend(jobs)
        return found, await inspect_state(observer, found.grains[0]) if with_state else None


async def _describe_jobs(inspector: Inspector, kind: str, identity: str) -> list[str]:
    try:
        async with asyncio.timeout(inspector.timeout_s):
            view = await inspect_reminders(inspector.cluster)
    except (DbgrainsError, TimeoutError) as error:
        return [f"Its jobs could not be checked: {str(error) or 'no answer'}"]
    rows = view.troubling(kind, identity)
    sentences = [
        f"{unquote(row.method)} {'has failed' if row.failed else 'is being retried' if row.error else 'is overdue'}"
        + (f": {row.error}" if row.error else ".")
        for row in rows[:JOBS_SHOWN]
    ]
    if len(rows) > JOBS_SHOWN or view.has_more_failed or view.is_partial:
        sentences.append("`dbgrains reminders --limit 0` may list more of its jobs.")
    return sentences


def _show_state(state: StateView) -> None:
    say("")
    say(f"State. {state.source}")
    for row in state.states:
        first, *others = json_lines(row.value)
        for line in (f"{row.name}: {first}", *others):
            say(f"  {line}")
        if row.note:
            say(f"    {row.note}")


def _show(view: GrainView) -> None:
    """Print the details that support the findings."""
    record, report = view.record, view.report
    if not record.member_id and (report is None or report.state == "not here"):
        return
    say("")
    say(view.name)
    if record.member_id:
        age = "" if record.lease_age_s is None else f", whose lease was renewed {record.lease_age_s:.1f} s ago"
        say(f"  record: token {record.token} on {record.member_id} at {record.address}{age}")
    if report is None:
        return
    for turn in report.turns:
        say(f"  {turn.method}: running for {turn.runs_for_s:.1f} s")
        if turn.callers:
            say(f"    called by {' -> '.join(turn.callers)}")
        for frame in turn.stack:
            say(f'    File "{frame.file}", line {frame.line}, in {frame.function}')
            say(f"      {frame.code}")
    for waiting in report.waiting:
        caller = f" from {waiting.caller}" if waiting.caller else ""
        limit = "" if waiting.gives_up_in_s is None else f", times out in {waiting.gives_up_in_s:.1f} s"
        say(f"  queued: {waiting.method}{caller}{limit}")
    if report.waiting_count > len(report.waiting):
        say(f"  and {report.waiting_count - len(report.waiting):,} more")
