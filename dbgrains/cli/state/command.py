"""`dbgrains state`: its options and its output."""

import os
import sys
from contextlib import nullcontext, redirect_stdout
from typing import Annotated, Final, NoReturn
from urllib.parse import unquote

import msgspec
import typer

from dbgrains.backup.databases import reading
from dbgrains.cli.commands.export_commands import backend_for
from dbgrains.cli.observer import PROGRAM_VARIABLE, Address
from dbgrains.cli.options import AsJson, grain_named, inspects_cluster
from dbgrains.cli.output import EXIT_GOOD, EXIT_PROBLEM_FOUND, carry_out, counted, say, show_json
from dbgrains.cli.state.get import Selection, get_states
from dbgrains.cli.state.line_plan import OnChange
from dbgrains.cli.state.lines import Line
from dbgrains.cli.state.put import Options, put_states
from dbgrains.cli.state.result import Result, print_result
from dbgrains.errors import ConfigError
from dbgrains.util.visible_text import one_line_of_json

_USAGE: Final = "expected `get KIND`, `get KIND/ID` or `put FILE`. For an active grain: dbgrains why KIND/ID --state"


def _check_action(action: str) -> str:
    if action not in ("get", "put"):
        raise typer.BadParameter(_USAGE)
    return action


@inspects_cluster(needs_name=False, needs_provider=False)
def state(
    action: Annotated[str, typer.Argument(metavar="get|put", callback=_check_action, help="Read or write state.")],
    target: Annotated[
        str, typer.Argument(metavar="KIND|KIND/ID|FILE", help="What to get, or the file to put; - is standard input.")
    ],
    address: Address,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="get: only the identities that start with this text.")
    ] = None,
    secrets: Annotated[bool, typer.Option("--secrets", help="Show secrets and unknown fields unmasked.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="put: only show the differences.")] = False,
    merge: Annotated[
        bool, typer.Option("--merge", help="put: write the edited states, even if other states have changed.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="put: write whole lines, even over later changes.")] = False,
    as_json: AsJson = False,
) -> None:
    """Read stored state as JSON lines, or repair and load grains from such a file.

    `get` reads the database, and activates nothing. `put` validates the whole file, and then has a running member write
    what was edited. It exits with 1 if it has skipped a grain, because that has changed since its line was
    read. Both need --program.
    """
    if address.program is None:
        raise typer.BadParameter(f"which classes? Give --program MODULE:CLUSTER, or set {PROGRAM_VARIABLE}")
    if action == "put":
        if prefix is not None:
            raise typer.BadParameter("--prefix belongs to `state get`; `state put` takes all grains of its file")
        if merge and force:
            raise typer.BadParameter("--merge keeps later changes, and --force overwrites them; give one of the two")
        on_change = OnChange.FORCE if force else OnChange.MERGE if merge else OnChange.SKIP
        _put(address, target, Options(on_change, is_dry_run=dry_run, masks=not secrets), as_json=as_json)
    if dry_run or merge or force:
        raise typer.BadParameter("--dry-run, --merge and --force belong to `state put`")
    _get(address, _selection(target, prefix), masks=not secrets, as_json=as_json)


def _selection(target: str, prefix: str | None) -> Selection:
    if prefix is not None and ("/" in target or not prefix):  # an unset shell variable must not select other tenants
        raise typer.BadParameter("--prefix needs a text and a kind, as in `state get ticket --prefix acme:`")
    return Selection(*grain_named(target)) if "/" in target else Selection(unquote(target), prefix=prefix or "")


def _get(address: Address, selection: Selection, *, masks: bool, as_json: bool) -> NoReturn:
    """With `as_json`, the lines form one array."""
    out, grains, invalid = sys.stdout.buffer, 0, 0

    def write(line: Line) -> None:
        nonlocal grains, invalid
        text = one_line_of_json(msgspec.json.format(msgspec.json.encode(line), indent=0).decode()).encode()
        out.write((b",\n" if grains else b"[") + text if as_json else text + b"\n")
        grains, invalid = grains + 1, invalid + bool(line.errors)

    async def run() -> None:
        assert address.program is not None
        with redirect_stdout(sys.stderr):  # a validator may print
            async with reading(backend_for(address, "")) as backend:
                await get_states(backend, address.program, selection, write, masks=masks)

    try:
        carry_out(run, as_json=as_json)
        out.write((b"]\n" if grains else b"[]\n") if as_json else b"")
        out.flush()
    except BrokenPipeError:  # as with `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), out.fileno())
        sys.exit(EXIT_GOOD)
    if invalid:
        say(f'{counted(invalid, "line")} of {grains:,} with "errors": a value is shown as it is stored.', stderr=True)
    if not grains:
        say(f"Nothing is stored for {selection}.", stderr=True)
    sys.exit(EXIT_GOOD if grains else EXIT_PROBLEM_FOUND)


def _put(address: Address, path: str, options: Options, *, as_json: bool) -> NoReturn:
    out, differences = sys.stdout, list[dict[str, object]]()

    def show(grain: str, found: list[str]) -> None:
        if as_json:
            differences.append({"grain": grain, "differences": found})
            return
        for line in (grain, *(f"  {item}" for item in found)):
            print(one_line_of_json(line), file=out)

    async def run() -> Result:
        try:
            opened = nullcontext(sys.stdin.buffer) if path == "-" else open(path, "rb")  # noqa: ASYNC230, PTH123, SIM115
        except OSError as error:
            raise ConfigError(f"{path} can't be read: {error.strerror}") from error
        with opened as file, redirect_stdout(sys.stderr):
            async with reading(backend_for(address, "")) as backend:
                return await put_states(backend, address, file, options, show)

    result = carry_out(run, as_json=as_json)
    if not result.line_count:
        say(f"Warning: {'standard input' if path == '-' else path} is empty, so nothing was written.", stderr=True)
    if as_json:
        show_json(result.as_json() | ({"changes": differences} if options.is_dry_run else {}))
    else:
        print_result(result, is_dry_run=options.is_dry_run)
    sys.exit(EXIT_PROBLEM_FOUND if result.skipped else EXIT_GOOD)
