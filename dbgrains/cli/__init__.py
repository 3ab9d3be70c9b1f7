"""The command `dbgrains`; needs the `cli` extra.

To add a command, write its function in a file here (`demo_command` is the shortest example, `cluster_commands` has
those that ask a running cluster) and add it to `COMMANDS` in `application`. What it asks members is in
`management/member/operator`. Then describe it in docs/cli.md: `tests/multiprocess/test_cli.py` runs the lines there
that begin with `$ dbgrains`, with `--timeout 30`, and expects exit code 0. It has a list of the commands that don't ask
a cluster; their tests are in `tests/unit/cli` and `tests/multiprocess`.

    options, output               options that several commands have; exit codes and `--json`
    observer                      the client with which commands join a cluster to look at it
    program, worker_processes     load the cluster of a user's program, and run it in several processes
    doctor_*, finding             the checks of `dbgrains doctor`, and the result of one
"""

from __future__ import annotations

import gc
import sys


def main() -> None:
    """Run the command line. Without the `cli` extra, say which package is missing."""
    gc.disable()  # imports leave hardly any garbage, and looking for it takes a fifth of their time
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
