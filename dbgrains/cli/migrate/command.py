"""`dbgrains migrate`: its options and its output."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from functools import partial
from typing import Annotated, Final

import msgspec
import typer

from dbgrains.cli.backup.databases import reading
from dbgrains.cli.commands.export_commands import backend_for
from dbgrains.cli.commands.workflows_check import print_report
from dbgrains.cli.migrate.migration import Accepted, Result, check_data, migrate_data
from dbgrains.cli.observer import PROGRAM_VARIABLE, Address
from dbgrains.cli.options import AsJson, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, counted, say, show_json
from dbgrains.errors import ConfigError
from dbgrains.migration.checks.state_check import Goals

EXAMPLES_SHOWN: Final = 5


@inspects_cluster(needs_name=False, needs_provider=False)
def migrate(
    address: Address,
    check: Annotated[bool, typer.Option("--check", help="Only try the code on the data. Needs no member.")] = False,
    accept: Annotated[
        list[str] | None,
        typer.Option("--accept", metavar="NAME", help="Accept the edits of a state or field, such as account.credits."),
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
    yes: Annotated[bool, typer.Option("--yes", help="Continue even if a rollback becomes impossible.")] = False,
    as_json: AsJson = False,
) -> None:
    """Try new code on the stored data, or store that data in its current form.

    Run it with --check before a deployment, and without afterwards, while the service runs. It can be repeated at any
    time. Exits with 1 if the code of --program would lose, change or fail to load data. Such data is not rewritten.
    """
    if (program := address.program) is None:
        raise typer.BadParameter(f"which code? Give --program MODULE:CLUSTER, or set {PROGRAM_VARIABLE}")
    if check and (store_defaults or erase_removed):
        raise typer.BadParameter("--check writes nothing; remove it, or --store-defaults and --erase-removed")
    accepted, goals = Accepted(accept or (), accept_setting or ()), Goals(store_defaults, erase_removed)

    async def run() -> Result:
        async with reading(backend_for(address, postgres="")) as backend:
            if check:
                return await check_data(backend, program, accepted)
            confirm = partial(_confirm, yes=yes, may_ask=sys.stdin.isatty() and not as_json)
            return await migrate_data(backend, address, accepted, goals, confirm)

    async def run_quietly() -> Result:
        with redirect_stdout(sys.stderr):  # a validator may print
            return await run()

    result = carry_out(run_quietly, as_json=as_json)
    if as_json:
        show_json(msgspec.to_builtins(result))
    else:
        _print(result, is_check=check)
    sys.exit(EXIT_PROBLEM_FOUND if result.has_problem else EXIT_GOOD)


def _confirm(reason: str, *, yes: bool, may_ask: bool) -> None:
    question = f"This makes a rollback impossible. {reason}"
    if not (yes or (may_ask and typer.confirm(f"{question} Continue?", err=True))):
        raise ConfigError("Nothing was changed." if may_ask else f"{question} Add --yes to continue")


def _print(result: Result, *, is_check: bool) -> None:
    for one in result.findings:
        affected = f"{one.count:,} of {counted(one.total, one.unit)}: " if one.count else ""
        say(f"{one.name}  {affected}{one.consequence}")
        if one.examples:
            say(f"  In: {', '.join(one.examples[:EXAMPLES_SHOWN])}{', ...' * (len(one.examples) > EXAMPLES_SHOWN)}")
        say(f"  To fix: {one.remedy}")
    if result.workflows.checked or result.workflows.unreadable or result.workflows.entries:
        print_report(result.workflows)
    for name, count in result.outdated.items() if is_check else ():
        say(f"{name}  {counted(count, 'value')} not stored in the current form yet")
    for name, count in result.removed.items():
        say(f"{name}  removed from the code, and still in {counted(count, 'value')}; --erase-removed erases it")
    for text in result.unchecked:
        say(f"Not checked: {text}.")
    for name, version in result.obsolete_upgrades.items():
        say(f"{name}  its upgrade functions can go: replace upgrade= with version={version}")
    done = f"Checked {counted(result.grains, 'grain')}" + (
        "" if is_check else f", and made {counted(result.writes, 'write')}"
    )
    say(f"{done}. {'Some' if result.has_problem else 'No'} data would be lost, changed or unreadable.")
