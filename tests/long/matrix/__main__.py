"""Test other dependency versions and event loops: python -m tests.long.matrix [ROW...] (or: make matrix)

Without arguments, run the long row, `floor`, which has the lowest allowed version of every dependency. CI runs the
short rows.
"""

import os
import subprocess
import sys
import time
from dataclasses import dataclass

from tests.long.matrix import suites
from tests.long.matrix.environments import ROOT, install

QUICK = ["-m", "not thorough or only_slow", "--hypothesis-profile", "quick"]
DEPLOYMENTS = [*suites.DEPLOYMENTS, "-m", "not redis_server"]
PRINT_VERSIONS = """
import importlib.metadata, sys
print("CPython", sys.version.split()[0], *(
    f"{name} {importlib.metadata.version(name)}" for name in ("redis", "protobuf", "grpcio", "msgspec", "structlog")
), sep=", ")
"""


@dataclass(frozen=True)
class Row:
    """The arguments of one or more pytest runs, and what they run on."""

    runs: list[list[str]]
    lowest: bool = False
    loop: str = "uvloop"


ROWS = {
    "floor": Row([suites.BROAD + suites.DEPENDENCY_SENSITIVE, DEPLOYMENTS], lowest=True),
    "floor-smoke": Row([suites.DEPENDENCY_SENSITIVE + QUICK, DEPLOYMENTS], lowest=True),
    "asyncio": Row([suites.LOOP_SENSITIVE + QUICK, DEPLOYMENTS], loop="asyncio"),
}


def main(wanted: list[str]) -> int:
    """Run the named rows. Return the exit code."""
    if unknown := set(wanted) - set(ROWS):
        print(f"no such row: {', '.join(sorted(unknown))}; there are: {', '.join(ROWS)}")
        return 2
    failed = [name for name in wanted if not passes(name, ROWS[name])]
    print(f"failed: {', '.join(failed)}" if failed else f"passed: {', '.join(wanted)}")
    return 1 if failed else 0


def passes(name: str, row: Row) -> bool:
    """Install the row and run its tests."""
    started = time.monotonic()
    python = install(lowest=row.lowest)
    versions = subprocess.check_output([python, "-c", PRINT_VERSIONS], text=True).strip()
    print(f"== {name}: {versions}", flush=True)
    command = [python, "-m", "tests", "--workers", "3"]
    environment = {**os.environ, "DBGRAINS_TEST_LOOP": row.loop}
    passed = all(subprocess.call(command + run, cwd=ROOT, env=environment) == 0 for run in row.runs)
    print(f"== {name}: {'passed' if passed else 'FAILED'} in {time.monotonic() - started:.0f} s", flush=True)
    return passed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or ["floor"]))
