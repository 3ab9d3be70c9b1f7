"""`dbgrains forget`: delete all stored data of one grain."""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer

from dbgrains.cli.observer import Address, observing
from dbgrains.cli.options import AsJson, GrainName, grain_named, inspects_cluster, who_asks
from dbgrains.cli.output import EXIT_COULD_NOT_RUN, EXIT_GOOD, carry_out, counted, say, show_json
from dbgrains.core.grains.context import ForgetGrain, GrainForgotten
from dbgrains.workflows.operations.client import RunInspector


@inspects_cluster()
def forget(
    identity: GrainName,
    address: Address,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: AsJson = False,
) -> None:
    """Permanently delete a grain's state, reminders, jobs and workflow runs.

    Its runs are terminated first, without their cleanup steps.

    Outbox calls that are due and have not started are still delivered. Also works for a grain that fails to activate.
    """
    kind, name = grain_named(identity)
    if not yes and not as_json and sys.stdin.isatty() and not typer.confirm(f"Delete all data of {kind}/{name}?"):
        sys.exit(EXIT_COULD_NOT_RUN)
    found = carry_out(lambda: _forget(address, kind, name), as_json=as_json)
    if as_json:
        show_json(found)
    else:
        runs = f", including {counted(found['runs'], 'workflow run')}" if "runs" in found else ""
        say(f"Deleted the data of {kind}/{name}{runs}.")
    sys.exit(EXIT_GOOD)


async def _forget(address: Address, kind: str, identity: str) -> dict[str, Any]:
    address.check_same_redis()
    async with observing(address) as observer:
        observer.check_hosted(kind)
        # Runs go first, because their steps would write to the grain again.
        runs = await RunInspector(observer.cluster, address.timeout_s).forget(kind, identity, asked_by=who_asks())
        member = next(member for member in observer.members if kind in member.kinds)
        await observer.ask(member, ForgetGrain(kind, identity, asked_by=who_asks()), GrainForgotten)
        return {"kind": kind, "identity": identity, "forgotten": True, **({"runs": runs} if runs else {})}
