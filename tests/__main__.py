"""Run one tier of the tests, by default that of `make test`. A test that fails is never rerun."""

import argparse
import os
import random
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests import gate


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests", description=__doc__, allow_abbrev=False)
    parser.add_argument("--workers", help="number of worker processes; 0 runs the tests in this one")
    tiers = parser.add_mutually_exclusive_group()
    tiers.add_argument("--thorough", action="store_true", help="run all tests that `make test` leaves out")
    tiers.add_argument("--gate", action="store_true", help="run the thorough tests that guard every change")
    tiers.add_argument("--nightly", action="store_true", help="run the thorough tests that --gate leaves out")
    options, selection = parser.parse_known_args(arguments)

    seed = os.environ["DBGRAINS_TEST_SEED"] = os.environ.get("DBGRAINS_TEST_SEED") or str(random.randrange(2**32))
    print(f"seed: DBGRAINS_TEST_SEED={seed}", flush=True)
    has_path = any(Path(argument.partition("::")[0]).exists() for argument in selection)

    if options.gate:
        tier = ["-m", "in_gate", "--hypothesis-profile", "quick", *([] if has_path else gate.files())]
    elif options.nightly:
        tier = ["-m", "(thorough and not in_gate) or hypothesis", f"--hypothesis-seed={seed}"]
    elif options.thorough:
        tier = ["-m", "thorough or hypothesis", f"--hypothesis-seed={seed}"]
    else:
        tier = [] if has_path else ["-m", "not thorough", "--hypothesis-profile", "quick"]
    # Two workers per core, because tests also wait for timers and processes. With more, a member can wait so long for
    # a core that its lease of one second expires. Quick tests hardly wait, and each worker must first collect them all.
    cores = os.cpu_count() or 2
    is_quick = not (options.gate or options.nightly or options.thorough or has_path)
    workers = options.workers or str(min(cores + 1 if is_quick else 2 * cores, 16))
    return run("-n", workers, "--dist", "worksteal", "--durations", "5", "--durations-min", "1", *tier, *selection)


def run(*arguments: str) -> int:
    """Run pytest. It also receives Ctrl-C, and `subprocess.run` would kill it before it has stopped its servers."""
    process = subprocess.Popen([sys.executable, "-m", "pytest", "--quiet", *arguments])
    while True:
        with suppress(KeyboardInterrupt):
            return process.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
