"""`dbgrains drain`: shut one member down gracefully."""

import asyncio
import sys
from typing import Annotated, Any, Final

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from dbgrains.cli.observer import Address, Observer, observing
from dbgrains.cli.options import AsJson, inspects_cluster, who_asks
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, console, counted, say, show_json
from dbgrains.errors import DbgrainsError, RequestTimeoutError
from dbgrains.management.member.operator import DescribeMember, DrainBegun, DrainMember, MemberDescription
from dbgrains.model.topology import Member

POLL_INTERVAL_S: Final = 0.2
BEYOND_BUDGET_S: Final = 5.0
"""Extra time to wait beyond the member's drain timeout, for the rest of its shutdown."""


@inspects_cluster()
def drain(
    member: Annotated[str, typer.Argument(metavar="MEMBER", help="A member ID, or a unique prefix or suffix.")],
    address: Address,
    force: Annotated[bool, typer.Option("--force", help="Drain even the last member that hosts a kind.")] = False,
    as_json: AsJson = False,
) -> None:
    """Shut a member down gracefully, like SIGTERM: it finishes its calls and releases its grains.

    Waits until the member has left. Exits with 1 if it is still running after its shutdown timeout, and with 2 if it
    rejects the request.
    """
    found = carry_out(lambda: _drain(address, member, force, quiet=as_json), as_json=as_json)
    if as_json:
        show_json(found)
    elif found["left"]:
        hosted = counted(found["activations"], "grain")
        say(f"{found['member']} has left after {found['seconds']:.1f} s; it hosted {hosted}.")
    else:
        say(f"{found['member']} is still running after {found['seconds']:.1f} s.")
    sys.exit(EXIT_GOOD if found["left"] else EXIT_PROBLEM_FOUND)


async def _drain(address: Address, name: str, force: bool, *, quiet: bool) -> dict[str, Any]:
    loop = asyncio.get_running_loop()
    progress = Progress(
        TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(),
        console=console(stderr=True), disable=quiet,
    )  # fmt: skip
    async with observing(address) as observer:
        member = observer.member(name)
        began = loop.time()
        begun = await observer.ask(member, DrainMember(member.id, force=force, asked_by=who_asks()), DrainBegun)
        deadline = began + begun.budget_s + BEYOND_BUDGET_S
        remaining: int | None = begun.activations
        with progress:
            bar = progress.add_task("grains deactivated", total=begun.activations)
            while remaining is not None and loop.time() < deadline:
                await asyncio.sleep(POLL_INTERVAL_S)
                remaining = await _remaining(observer, member, remaining)
                progress.update(bar, completed=begun.activations - (remaining or 0))
        return {
            "member": member.id,
            "left": remaining is None,
            "activations": begun.activations,
            "seconds": round(loop.time() - began, 3),
        }


async def _remaining(observer: Observer, member: Member, before: int) -> int | None:
    """Return the number of grains that are still active, or None once the member is gone.

    A draining member leaves the membership list before its grains are deactivated, so it is polled directly.
    """
    try:
        told = await observer.ask(member, DescribeMember(), MemberDescription)
    except RequestTimeoutError:
        return before
    except DbgrainsError:
        return None
    return sum(told.activations.values())
