"""`dbgrains forget`: delete all stored data of one grain, or of the grains whose identities have a prefix."""

import asyncio
import sys
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final, NoReturn
from urllib.parse import unquote

import typer

from dbgrains.backup.databases import reading
from dbgrains.cli.commands.export_commands import backend_for, progress_reporter
from dbgrains.cli.observer import Address, Observer, observing
from dbgrains.cli.options import AsJson, grain_named, inspects_cluster, who_asks
from dbgrains.cli.output import EXIT_COULD_NOT_RUN, EXIT_GOOD, carry_out, could_not_run, counted, say, show_json
from dbgrains.core.grains.context import ForgetGrain, GrainForgotten
from dbgrains.errors import ClusterStateError, DbgrainsError
from dbgrains.model.identity import from_key_form
from dbgrains.workflows.names import RunName
from dbgrains.workflows.operations.client import RunInspector

CONCURRENCY: Final = 16

EXAMPLES_MAX: Final = 5


@inspects_cluster()
def forget(
    identity: Annotated[
        str,
        typer.Argument(
            metavar="KIND/ID", help="A grain, such as order/7, or a kind with --prefix. Write / in a kind as %2F."
        ),
    ],
    address: Address,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="Delete all grains of the kind whose identity starts with this text.")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: AsJson = False,
) -> None:
    """Permanently delete a grain's state, reminders, jobs, idempotency keys and workflow runs.

    Its runs are terminated first, without their cleanup steps.

    Outbox calls that are due and have not started are still delivered. Also works for a grain that fails to activate.

    With --prefix, it shows the count and examples first, and needs --yes if it cannot ask.
    """
    if prefix is not None:
        _forget_with_prefix(address, identity, prefix, yes=yes, as_json=as_json)
    kind, name = grain_named(identity)
    if not yes and not as_json and sys.stdin.isatty() and not typer.confirm(f"Delete all data of {kind}/{name}?"):
        sys.exit(EXIT_COULD_NOT_RUN)
    runs = carry_out(partial(_forget, address, kind, [name]), as_json=as_json)
    _finish({"kind": kind, "identity": name, "forgotten": True}, f"{kind}/{name}", runs, as_json=as_json)


def _forget_with_prefix(address: Address, typed_kind: str, prefix: str, *, yes: bool, as_json: bool) -> NoReturn:
    if not prefix:
        raise typer.BadParameter("--prefix is empty, which would delete every grain of the kind")
    if "/" in typed_kind:
        raise typer.BadParameter("with --prefix, give only the kind, as in `forget ticket --prefix acme:`")
    kind = unquote(typed_kind)
    names = carry_out(partial(_identities_with, prefix, address, kind), as_json=as_json)
    grains = counted(len(names), "grain")
    examples = ", ".join(f"{kind}/{name}" for name in names[:EXAMPLES_MAX]) + ", ..." * (len(names) > EXAMPLES_MAX)
    say(f"Found {grains}: {examples}" if names else f"No stored identity starts with {prefix!r}.", stderr=True)
    if names and not yes:
        if as_json or not sys.stdin.isatty():
            could_not_run(f"Nothing was deleted. Add --yes to delete {grains}", "ConfigError", as_json=as_json)
        if not typer.confirm("Delete all their data?"):
            sys.exit(EXIT_COULD_NOT_RUN)
    runs = carry_out(partial(_forget, address, kind, names), as_json=as_json)
    _finish({"kind": kind, "prefix": prefix, "grains": len(names)}, grains, runs, as_json=as_json)


def _finish(result: dict[str, Any], deleted: str, runs: int, *, as_json: bool) -> NoReturn:
    if as_json:
        show_json(result | ({"runs": runs} if runs else {}))
    else:
        say(f"Deleted the data of {deleted}" + (f", including {counted(runs, 'workflow run')}." if runs else "."))
    sys.exit(EXIT_GOOD)


async def _identities_with(prefix: str, address: Address, kind: str) -> list[str]:
    """Includes the grains that have nothing but workflow runs."""
    owners: dict[str, str] = {}
    postgres = address.postgres_url if address.program is None else None
    async with reading(backend_for(address, postgres or "")) as backend, backend.snapshot():
        async for keys in backend.grains(""):
            new = {
                key: owner for key in keys if key not in owners and (owner := _owner_of(key, kind)).startswith(prefix)
            }
            # PostgreSQL lists a deleted grain for another minute.
            small = await backend.small_grains(list(new)) if new else {}
            owners |= {key: new[key] for key in new if key not in small or small[key].version or small[key].reminders}
    return sorted(set(owners.values()))


def _owner_of(key: str, kind: str) -> str:
    """The identity of a grain of `kind`, or of that to which a run belongs. Empty for any other key."""
    grain = from_key_form(key)
    run = RunName(grain.kind, grain.identity)
    if run.owner_kind == kind:
        return run.owner_identity
    return grain.identity if grain.kind == kind else ""


async def _forget(address: Address, kind: str, identities: Sequence[str]) -> int:
    """Returns the number of deleted runs."""
    address.check_same_redis()
    runs, show_progress = 0, progress_reporter(f"of {len(identities):,} deleted")
    async with observing(address) as observer:
        observer.check_hosted(kind)
        for done in range(0, len(identities), CONCURRENCY):
            deletions = (_forget_one(observer, kind, identity) for identity in identities[done : done + CONCURRENCY])
            for result in await asyncio.gather(*deletions, return_exceptions=True):
                if isinstance(result, DbgrainsError) and done:
                    raise ClusterStateError(f"stopped after {done:,} grains: {result}. Repeat the command") from result
                if isinstance(result, BaseException):
                    raise result
                runs += result
            show_progress(done)
    return runs


async def _forget_one(observer: Observer, kind: str, identity: str) -> int:
    # Runs go first, because their steps would write to the grain again.
    runs = await RunInspector(observer.cluster, observer.timeout_s).forget(kind, identity, asked_by=who_asks())
    observer.check_hosted(kind)
    member = next(member for member in observer.members if kind in member.kinds)
    await observer.ask(member, ForgetGrain(kind, identity, asked_by=who_asks()), GrainForgotten)
    return runs
