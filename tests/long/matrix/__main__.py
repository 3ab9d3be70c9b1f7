"""Test the versions that pyproject.toml supports: python -m tests.long.matrix [ROW...] (or: make matrix)

Without arguments, run the long rows: one for each CPython found, and `floor`, which has the lowest allowed version of
every dependency. A missing interpreter is reported and skipped. CI runs the short rows.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from dataclasses import dataclass

from tests.long.matrix import suites
from tests.long.matrix.environments import ROOT, install
from tests.long.matrix.interpreters import VERSIONS, answer, interpreters

QUICK = ["-m", "not thorough or only_slow", "--hypothesis-profile", "quick"]
DEPLOYMENTS = [*suites.DEPLOYMENTS, "-m", "not redis_server"]
LOWEST_WARNINGS = (
    "websockets.",
    "The anyio.abc.BlockingPortal alias is deprecated",
    "The 'app' shortcut is now deprecated",
    "Unclosed <MemoryObject",
)
"""The beginnings of the warnings that the lowest uvicorn and Starlette cause in their own dependencies."""
PRINT_VERSIONS = """
import importlib.metadata, sys
print("CPython", sys.version.split()[0], *(
    f"{name} {importlib.metadata.version(name)}" for name in ("redis", "protobuf", "grpcio", "msgspec", "structlog")
), sep=", ")
"""


@dataclass(frozen=True)
class Row:
    """The arguments of one or more pytest runs, and what they run on."""

    version: str
    runs: list[list[str]]
    lowest: bool = False
    loop: str = "uvloop"


def main(wanted: list[str]) -> int:
    """Run the named rows, or the long ones. Return the exit code."""
    found = interpreters()
    oldest = min(found, key=VERSIONS.index, default=VERSIONS[0])
    long = {version: Row(version, [suites.BROAD]) for version in found}
    long["floor"] = Row(oldest, [suites.BROAD + suites.DEPENDENCY_SENSITIVE, DEPLOYMENTS], lowest=True)
    short = {
        "floor-smoke": Row(oldest, [suites.DEPENDENCY_SENSITIVE + QUICK, DEPLOYMENTS], lowest=True),
        "asyncio": Row(oldest, [suites.LOOP_SENSITIVE + QUICK, DEPLOYMENTS], loop="asyncio"),
    }
    rows = {name: row for name, row in (long | short).items() if row.version in found}
    wanted = wanted or list(long)
    if unknown := set(wanted) - set(rows):
        print(f"no such row: {', '.join(sorted(unknown))}; there are: {', '.join(rows)}")
        return 2
    failed = [name for name in wanted if not passes(name, rows[name], found[rows[name].version])]
    print(f"failed: {', '.join(failed)}" if failed else f"passed: {', '.join(wanted)}")
    return 1 if failed else 0


def passes(name: str, row: Row, interpreter: str) -> bool:
    """Install the row and run its tests."""
    started = time.monotonic()
    python = install(interpreter, row.version, lowest=row.lowest)
    print(f"== {name}: {answer(python, PRINT_VERSIONS)}", flush=True)
    command = [python, "-m", "tests", "--workers", "3"]
    if row.lowest:
        command += [f"-Wignore:{message}" for message in LOWEST_WARNINGS]
    environment = {**os.environ, "DBGRAINS_TEST_LOOP": row.loop}
    passed = all(subprocess.call(command + run, cwd=ROOT, env=environment) == 0 for run in row.runs)
    print(f"== {name}: {'passed' if passed else 'FAILED'} in {time.monotonic() - started:.0f} s", flush=True)
    return passed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
