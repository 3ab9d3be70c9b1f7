"""Runs the tests as `make test` does: two rounds, then once more what has failed.

Most tests compute more than half of their time: two run at a time on each processor. Those in the other folders wait
for leases and processes, and hardly use a processor: ten at a time. Leases are promises in real time, and a test may
fail for want of a processor: so what failed is run again by itself, and counts if it fails again.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys

COMPUTING = ["tests/architecture", "tests/simulation", "tests/unit", "examples"]
WAITING = ["tests/multiprocess", "tests/integration", "tests", *(f"--ignore={folder}" for folder in COMPUTING)]
"""The longest first, so that no worker is left alone with one at the end."""

PASSED, FAILED = 0, 1


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests", description=__doc__, allow_abbrev=False)
    parser.add_argument("--workers", help="tests at a time, 0 for one after the other in one process")
    parser.add_argument("--thorough", action="store_true", help="the tests that `make test` leaves out")
    options, chosen = parser.parse_known_args()

    # One seed for all rounds: with another one, a fault that a random test has found would pass its second run.
    os.environ["DBGRAINS_TEST_SEED"] = os.environ.get("DBGRAINS_TEST_SEED") or str(random.randrange(2**32))

    if chosen:  # paths or options of pytest
        rounds = [("4", chosen)]
    elif options.thorough:
        rounds = [("6", ["-m", "thorough"])]
    else:
        rounds = [
            (str(2 * (os.cpu_count() or 2)), ["-m", "not thorough", *COMPUTING]),
            ("10", ["-m", "not thorough", *WAITING]),
        ]

    failed = False
    for number, (workers, arguments) in enumerate(rounds):
        fresh = [] if chosen or number else ["--cache-clear"]  # forget what failed in an earlier run
        code = pytest("-n", options.workers or workers, "--dist", "worksteal", *fresh, *arguments)
        if code not in (PASSED, FAILED):
            return code
        failed |= code == FAILED
    if not failed:
        return PASSED
    print("*** failed among the others; each is run again by itself, and what fails again counts", flush=True)
    return pytest("--verbose", "--last-failed", "--last-failed-no-failures", "none", *chosen)


def pytest(*arguments: str) -> int:
    return subprocess.run([sys.executable, "-m", "pytest", *arguments], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
