"""The command: python -m benchmarks [NAME...] [--all] [--json FILE] [--baseline FILE] [--page] [--peers] [--quick]"""

from __future__ import annotations

import argparse
import os
import platform
import shlex
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from rich.console import Console

from benchmarks.harness import page
from benchmarks.harness.catalog import NAMES, Effort, describe
from benchmarks.harness.isolated import run_isolated
from benchmarks.harness.report import LEGEND, Row, print_table, read_baseline, write_json

OVERVIEW: Final = (
    "local_request", "remote_request", "outbox", "durable_http", "workflows", "pubsub", "activation", "lookups",
    "failover",
)  # fmt: skip
"""The benchmarks that run if none is named, most important first. A slow machine does not reach the last ones."""

OVERVIEW_EFFORT: Final = Effort(rounds=3, scale=0.2)

OVERVIEW_S: Final = 200.0
"""The time limit for the overview. It leaves `make bench` time to install a fresh clone within five minutes."""


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse and check the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description="Run benchmarks, and compare the results with their baselines and targets.",
        epilog="\n".join(["benchmarks:", *(f"  {name:<20}{describe(name).summary}" for name in NAMES)]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: an overview, or the page's selection")
    parser.add_argument("--all", action="store_true", help="run every benchmark, without a time limit")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results as JSON")
    parser.add_argument("--baseline", type=Path, metavar="FILE", help="show the change since an earlier --json FILE")
    parser.add_argument("--page", action="store_true", help="write the results to the manual and benchmarks/README.md")
    parser.add_argument("--peers", action="store_true", help="also measure other libraries, if they are installed")
    parser.add_argument("--rounds", type=int, help="the number of rounds (default: 5, or 3 in the overview)")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the work per round by this factor")
    parser.add_argument("--quick", action="store_true", help="two short rounds, to check that a benchmark works")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in NAMES]:
        parser.error(f"no such benchmark: {', '.join(unknown)}; there are {', '.join(NAMES)}")
    if options.all:
        options.names = NAMES
    if options.rounds is not None and options.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {options.rounds}")
    if not options.scale > 0:
        parser.error(f"--scale must be more than 0, got {options.scale}")
    return options


def main(arguments: Sequence[str]) -> int:
    """Run the benchmarks, and save the results after each one. Returns 1 if any of them failed."""
    options = parse(arguments)
    previous = read_baseline(options.baseline) if options.baseline else None
    effort = _effort(options)
    facts = page.environment(f"python -m benchmarks {shlex.join(arguments)}", effort) if options.page else {}
    console = Console(width=None if sys.stdout.isatty() else 120, highlight=False)
    console.print(f"{platform.python_implementation()} {platform.python_version()}, {os.cpu_count()} cores. {LEGEND}")

    results: dict[str, list[Row] | None] = {}
    qualified: list[Row] = []  # row names are unique only within a benchmark
    selection, limit_s = (page.SELECTION, page.TOTAL_S) if options.page else (OVERVIEW, OVERVIEW_S)
    deadline = time.monotonic() + limit_s
    for name in options.names or _with_retries(selection, results):
        print(f"{name} ...", file=sys.stderr, flush=True)
        started = time.monotonic()
        rows = run_isolated(name, effort, None if options.names else min(page.TIMEOUT_S, deadline - started))
        if rows is None and not options.names and time.monotonic() >= deadline:
            print(f"the limit of {limit_s:g} s is reached, so the run ends in {name}", file=sys.stderr)
            break
        results[name] = rows
        if rows:
            before = previous and {key.removeprefix(f"{name}: "): value for key, value in previous.items()}
            print_table(console, f"{describe(name).title} ({time.monotonic() - started:.0f} s)", rows, before)
            qualified += [replace(row, name=f"{name}: {row.name}") for row in rows]
        if options.json:
            write_json(options.json, qualified)
        if options.page:
            _write_page(results, facts, options)
    console.print("benchmarks/README.md leads to the methods and baselines. --help lists all benchmarks.")
    if failed := [name for name, rows in results.items() if rows is None]:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def _effort(options: argparse.Namespace) -> Effort:
    if options.quick:
        return Effort(rounds=2, scale=0.05, peers=options.peers)
    usual = Effort() if options.names or options.page else OVERVIEW_EFFORT
    return Effort(rounds=options.rounds or usual.rounds, scale=options.scale * usual.scale, peers=options.peers)


def _with_retries(names: Sequence[str], results: Mapping[str, list[Row] | None]) -> Iterator[str]:
    """The names, then once more those that have failed by then. One slow fsync can fail a benchmark."""
    yield from names
    yield from [name for name, rows in results.items() if rows is None]


def _write_page(results: Mapping[str, list[Row] | None], facts: Mapping[str, str], options: argparse.Namespace) -> None:
    if options.names and page.PAGE.exists():
        page.write(page.update(page.read(), results, facts, quick=options.quick))
    else:
        page.write(page.render(results, facts, quick=options.quick))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
