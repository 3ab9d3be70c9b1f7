"""The command: python -m benchmarks [NAME...] [--json FILE] [--baseline FILE] [--page] [--peers] [--quick]"""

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

from rich.console import Console

from benchmarks import page
from benchmarks.isolated import run_isolated
from benchmarks.questions import NAMES, Effort, describe
from benchmarks.report import Row, print_table, read_baseline, write_json


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse and check the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description="Run benchmarks, and compare the results with their baselines and targets.",
        epilog="\n".join(["benchmarks:", *(f"  {name:<18}{describe(name).summary}" for name in NAMES)]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="default: all, or with --page the page's selection")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results as JSON")
    parser.add_argument("--baseline", type=Path, metavar="FILE", help="show the change since an earlier --json FILE")
    parser.add_argument("--page", action="store_true", help="replace docs/reference/benchmarks.md with this run")
    parser.add_argument("--peers", action="store_true", help="also measure other libraries, if they are installed")
    parser.add_argument("--rounds", type=int, default=5, help="report the median of this many rounds (default: 5)")
    parser.add_argument("--quick", action="store_true", help="two short rounds, to check that a benchmark works")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in NAMES]:
        parser.error(f"no such benchmark: {', '.join(unknown)}; there are {', '.join(NAMES)}")
    if options.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {options.rounds}")
    return options


def main(arguments: Sequence[str]) -> int:
    """Run the benchmarks, and save the results after each one. Returns 1 if any of them failed."""
    options = parse(arguments)
    previous = read_baseline(options.baseline) if options.baseline else None
    effort = Effort(rounds=options.rounds, peers=options.peers)
    if options.quick:
        effort = Effort(rounds=2, scale=0.05, peers=options.peers)
    facts = page.environment(f"python -m benchmarks {shlex.join(arguments)}", effort) if options.page else {}
    console = Console(width=None if sys.stdout.isatty() else 200)
    console.print(f"{platform.python_implementation()} {platform.python_version()}, {os.cpu_count()} cores")

    results: dict[str, list[Row] | None] = {}
    qualified: list[Row] = []  # row names are unique only within a benchmark
    is_selection = options.page and not options.names
    deadline = time.monotonic() + page.TOTAL_S
    for name in _selection(results) if is_selection else options.names or NAMES:
        print(f"{name} ...", file=sys.stderr, flush=True)
        started = time.monotonic()
        rows = run_isolated(name, effort, min(page.TIMEOUT_S, deadline - started) if is_selection else None)
        if rows is None and is_selection and time.monotonic() >= deadline:
            print(f"the limit of {page.TOTAL_S:g} s is reached, so the run ends in {name}", file=sys.stderr)
            break
        results[name] = rows
        if rows:
            named = [replace(row, name=f"{name}: {row.name}") for row in rows]
            print_table(console, f"{describe(name).title} ({time.monotonic() - started:.0f} s)", named, previous)
            qualified += named
        if options.json:
            write_json(options.json, qualified)
        if options.page:
            page.PAGE.write_text(page.render(results, facts, quick=options.quick), encoding="utf-8")
    if failed := [name for name, rows in results.items() if rows is None]:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def _selection(results: Mapping[str, list[Row] | None]) -> Iterator[str]:
    """The page's benchmarks, then once more those that have failed by then. One slow fsync can fail a benchmark."""
    yield from page.SELECTION
    yield from [name for name, rows in results.items() if rows is None]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
