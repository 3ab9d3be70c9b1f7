"""Fuzz the parsers with atheris, and a gateway on loopback with schemathesis.

Logs, inputs and findings are in build/fuzz/NAME. The next run continues from those inputs, and retries the findings.
"""

import argparse
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

from tests.long.fuzz.targets import TARGETS

OUTPUT = Path("build/fuzz").resolve()

LIMITS = ("-max_len=16384", "-timeout=10", "-rss_limit_mb=1024")
"""An input that takes more seconds or memory is a finding."""


def fuzz_parser(name, seconds, log):
    """Returns whether the campaign found nothing."""
    directory = OUTPUT / name
    for finding in directory.glob("finding-*"):
        finding.replace(directory / "corpus" / finding.name)
    options = [*LIMITS, f"-max_total_time={seconds}", "-print_final_stats=1"]
    status = subprocess.call([sys.executable, "-m", "tests.long.fuzz.campaign", name, directory, *options], stderr=log)
    return status == 0 and not any(directory.glob("finding-*"))


def fuzz_gateway(seconds, log):
    """Returns whether every response matched the OpenAPI document."""
    # Without DBGRAINS_ settings, the cluster is in memory, and cannot write to a developer's database.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DBGRAINS_")}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        serve = ["uvicorn", "tests.long.fuzz.shop:create_app", "--factory", f"--fd={fd}", "--no-access-log"]
        server = subprocess.Popen([sys.executable, "-m", *serve], pass_fds=[fd], env=environment, stderr=log)
    command = [
        Path(sys.executable).with_name("schemathesis"), "run", f"{url}/openapi.json", f"--url={url}",
        f"--max-time={seconds}", "--wait-for-schema=60", "--max-redirects=0", "--continue-on-failure",
        # Schemas only approximate the valid arguments: a Decimal is any string there, but "x" fails and 2 passes.
        "--exclude-checks=positive_data_acceptance,negative_data_rejection",
    ]  # fmt: skip
    try:
        return subprocess.call(command, cwd=OUTPUT / "gateway", stdout=log) == 0
    finally:
        server.terminate()
        server.wait()


def children_cpu_s():
    times = os.times()
    return times.children_user + times.children_system


def run(name, seconds):
    """Run one campaign, and print its row. Returns whether it passed."""
    path = OUTPUT / name / "log"
    path.parent.mkdir(parents=True, exist_ok=True)
    started, cpu_before = time.monotonic(), children_cpu_s()
    with path.open("w") as log:
        passed = fuzz_gateway(seconds, log) if name == "gateway" else fuzz_parser(name, seconds, log)
    count = re.search(rb"(?<=number_of_executed_units: )\d+|\d+(?= generated)", path.read_bytes())
    print(
        f"{name:14} {int(count[0]) if count else 0:>11,} inputs {children_cpu_s() - cpu_before:5.0f} s CPU "
        f"{time.monotonic() - started:5.0f} s wall  {'passed' if passed else f'FAILED: see {path}'}",
        flush=True,
    )
    return passed


def main():
    names = [*TARGETS, "gateway"]
    parser = argparse.ArgumentParser(prog="python -m tests.long.fuzz", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--seconds", type=int, default=600, help="for each campaign (default: %(default)s)")
    arguments = parser.parse_args()
    failed = [name for name in arguments.only if not run(name, arguments.seconds)]
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
