"""`dbgrains migrate`: its options, and which of its three uses they select."""

import sys
from collections.abc import Awaitable, Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from dbgrains.backup.databases import reading
from dbgrains.cli.commands.export_commands import backend_for
from dbgrains.cli.migrate.file_check import compare_with_file, print_file_result
from dbgrains.cli.migrate.migration import Accepted, check_data, migrate_data
from dbgrains.cli.migrate.result import Result, print_check, print_migration
from dbgrains.cli.observer import PROGRAM_VARIABLE, Address
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, show_json
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.state_check import MigrationFlags


@inspects_cluster(needs_name=False, needs_provider=False)
def migrate(
    address: Address,
    check: Annotated[bool, typer.Option("--check", help="Only try the code on the data. Needs no member.")] = False,
    accept: Annotated[
        list[str] | None,
        typer.Option(
            "--accept",
            metavar="NAME",
            help="Accept this finding, such as account.credits, or all in this kind or state. "
            "Works before the deployment. With --check, it is only hidden.",
        ),
    ] = None,
    accept_setting: Annotated[
        list[str] | None,
        typer.Option("--accept-setting", metavar="NAME", help="Accept all changes of this default, also future ones."),
    ] = None,
    store_defaults: Annotated[
        bool, typer.Option("--store-defaults", help="Store each State's default, before you change it.")
    ] = False,
    erase_removed: Annotated[
        bool, typer.Option("--erase-removed", help="Erase the stored fields and states that the code lacks.")
    ] = False,
    schema_file: Annotated[
        Path | None,
        typer.Option(
            "--schema-file", metavar="FILE", help="Write this file, or --check against it. Needs no database."
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Continue even if a rollback becomes impossible.")] = False,
    as_json: AsJson = False,
) -> None:
    """Try new code on the stored data, or store that data in its current form.

    Run it with --check before a deployment, and without afterwards, while the service runs. It can be repeated at any
    time. Exits with 1 if the code of --program would lose, change or fail to load data. Such data is not rewritten.
    Members refuse code that loses values until you --accept that, which before the deployment rewrites nothing.
    Under an `AccessPolicy`, a migration needs the operator's permission.

    In CI, use --check with --schema-file. It exits with 1 if the code differs from that file. A default that varies
    between runs, such as the time, is no difference.
    """
    if address.program is None:
        raise typer.BadParameter(f"which code? Give --program MODULE:CLUSTER, or set {PROGRAM_VARIABLE}")
    if (check or schema_file) and (store_defaults or erase_removed):
        flag = "--check" if check else "--schema-file"
        raise typer.BadParameter(f"{flag} writes no data; remove it, or --store-defaults and --erase-removed")
    accepted = Accepted(accept or (), accept_setting or ())
    if schema_file is not None:
        work = partial(_with_file, address, schema_file, accepted, writes=not check)
        show: Callable[[Result], None] = partial(print_file_result, path=schema_file)
    elif check:
        work, show = partial(_check, address, accepted), print_check
    else:
        confirm = partial(_confirm, yes=yes, may_ask=sys.stdin.isatty() and not as_json)
        work, show = (
            partial(_migrate, address, accepted, MigrationFlags(store_defaults, erase_removed), confirm),
            print_migration,
        )

    result = carry_out(partial(_with_prints_on_stderr, work), as_json=as_json)
    if as_json:
        show_json(result.as_json())
    else:
        show(result)
    sys.exit(EXIT_PROBLEM_FOUND if result.has_problem or result.unrecorded else EXIT_GOOD)


async def _with_prints_on_stderr(work: Callable[[], Awaitable[Result]]) -> Result:
    with redirect_stdout(sys.stderr):  # a validator may print
        return await work()


async def _with_file(address: Address, path: Path, accepted: Accepted, *, writes: bool) -> Result:
    assert address.program is not None
    return compare_with_file(address.program, address.program_name, path, accepted, writes=writes)


async def _check(address: Address, accepted: Accepted) -> Result:
    assert address.program is not None
    async with reading(backend_for(address, postgres="")) as backend:
        return await check_data(backend, address.program, accepted)


async def _migrate(
    address: Address, accepted: Accepted, flags: MigrationFlags, confirm: Callable[[str], None]
) -> Result:
    async with reading(backend_for(address, postgres="")) as backend:
        return await migrate_data(backend, address, accepted, flags, confirm)


def _confirm(reason: str, *, yes: bool, may_ask: bool) -> None:
    """Raise ConfigError unless the operator has passed --yes, or agrees at a terminal."""
    question = f"This makes a rollback impossible. {reason}"
    if not (yes or (may_ask and typer.confirm(f"{question} Continue?", err=True))):
        raise ConfigError("Nothing was changed." if may_ask else f"{question} Add --yes to continue")
