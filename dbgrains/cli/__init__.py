"""The `dbgrains` command-line interface. Needs the `cli` extra.

To add a command, write its function in a module of `commands/` and list it in `GROUPS` in `catalog`.
`demo_command` is a short example, and `cluster_commands` shows how to query a running cluster. Members handle such
queries in `management/member/operator`.

Then give the command a section and an example in `tests/architecture/cli_page.py`, and run `make docs`.
`tests/multiprocess/cli/test_commands.py` runs each example with `--timeout 30`, and expects exit code 0. It exempts the
commands that need no cluster, which are tested in `tests/unit/cli` and `tests/multiprocess`.

    options, output               shared options; exit codes and `--json`
    observer                      the cluster client that commands use
    program                       loads an application's cluster
    workers/                      the worker processes of `dbgrains run`
    backup/                       the work of `dbgrains export` and `dbgrains import`
    migrate/, state/              `dbgrains migrate`; `dbgrains state`
    doctor/                       the checks of `dbgrains doctor`
"""

import atexit
import gc
import sys
from typing import Final

from dbgrains.cli.catalog import is_overview
from dbgrains.cli.streams import buffer_stdout
from dbgrains.process import pid1, process_memory

_IMPORTS_BYTES: Final = 45 * 2**20
"""The least memory that the imports of a command add to this process."""


def main() -> None:
    """Run the CLI. Without the `cli` extra, exit with the name of the missing package."""
    if sys.argv[1:2] == ["run"]:
        pid1.exit_on_sigterm()  # before the slow imports, ours and the application's
    elif not is_overview(sys.argv[1:]):
        _exit_without_memory()
        buffer_stdout()
        atexit.register(gc.freeze)  # otherwise the exit collects the modules that are imported later, such as redis
    gc.disable()  # imports create little garbage, but collections take a fifth of their time
    try:
        from dbgrains.cli.application import application_for

        application = application_for(sys.argv[1:])
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("typer", "rich"):
            raise
        sys.exit(f"The command line needs the package {error.name!r}: pip install 'dbgrains[cli,embedded]'")
    finally:
        gc.freeze()
        gc.enable()
    application(prog_name="dbgrains")


def _exit_without_memory() -> None:
    """In the container of a full member, the kernel would make space for a command by killing the member."""
    available = process_memory.available_bytes(until_killed=True)
    if available is not None and available < _IMPORTS_BYTES and not process_memory.has_swap():
        sys.exit(
            f"Only {max(0, available) // 2**20} MB of memory are left here, so this command could get another process "
            "killed. Run it in another container, or on another machine"
        )
