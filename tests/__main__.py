"""Run one tier of the tests: that of `make test`, or with --thorough the one that `make test-all` adds.

`make test` reruns nothing. Thorough tests depend on real time, so a few that fail are rerun alone with the same seed.
Each that passes then is reported as flaky.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

RERUNS_MAX = 10
"""More failures than this are not caused by timing."""


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests", description=__doc__, allow_abbrev=False)
    parser.add_argument("--workers", help="number of worker processes; 0 runs the tests in this one")
    parser.add_argument("--thorough", action="store_true", help="run the tests that `make test` leaves out")
    parser.add_argument("--rerun", action="store_true", help="rerun failed tests alone, as --thorough does")
    options, selection = parser.parse_known_args(arguments)

    seed = os.environ["DBGRAINS_TEST_SEED"] = os.environ.get("DBGRAINS_TEST_SEED") or str(random.randrange(2**32))
    print(f"seed: DBGRAINS_TEST_SEED={seed}", flush=True)
    # More workers than CPUs, because tests also wait for timers and processes. Thorough ones mostly wait.
    # Still more would be slower, because each worker collects every test.
    workers = options.workers or str(min((4 if options.thorough else 2) * (os.cpu_count() or 2), 16))
    parallel = ["-n", workers, "--dist", "worksteal"]
    # After this many crashed workers xdist skips the remaining tests. Then too many have failed for a rerun.
    parallel.append(f"--max-worker-restart={RERUNS_MAX}")

    if options.thorough:
        return run_and_rerun(parallel, ["-m", "thorough or hypothesis", f"--hypothesis-seed={seed}", *selection])
    if not any(Path(argument.partition("::")[0]).exists() for argument in selection):  # a path selects both tiers
        selection = ["-m", "not thorough", "--hypothesis-profile", "quick", *selection]
    return run_and_rerun(parallel, selection) if options.rerun else run(*parallel, *selection)


def run_and_rerun(parallel: list[str], selection: list[str]) -> int:
    """Run the tests in parallel, then the failed ones serially. Return the exit code of the last run."""
    with tempfile.TemporaryDirectory() as cache:
        selection = ["-o", f"cache_dir={cache}", *selection]
        code = run(*parallel, *selection)
        failed = last_failed(cache)
        if code != 1 or not 0 < len(failed) <= RERUNS_MAX:
            return code
        print(f"rerunning {len(failed)} failed tests alone", flush=True)
        code = run("--last-failed", *selection)
        for test in sorted(failed - last_failed(cache)):
            print(f"FLAKY {test}")
        return code or int(bool(last_failed(cache)))  # a rerun that skipped a failed test proves nothing


def last_failed(cache: str) -> set[str]:
    """Return the ids of the tests that pytest has recorded as failed."""
    record = Path(cache, "v", "cache", "lastfailed")
    return set(json.loads(record.read_text(encoding="utf-8"))) if record.exists() else set()


def run(*arguments: str) -> int:
    """Run pytest. It also receives Ctrl-C, and `subprocess.run` would kill it before it has stopped its servers."""
    process = subprocess.Popen([sys.executable, "-m", "pytest", "--quiet", *arguments])
    while True:
        with suppress(KeyboardInterrupt):
            return process.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
