"""The command: python -m benchmarks [NAME...] [--all] [--json FILE] [--baseline FILE] [--page] [--peers] [--quick]"""

import argparse
import os
import platform
import shlex
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from rich.console import Console

from benchmarks.harness import overview, page, results
from benchmarks.harness.catalog import NAMES, Effort, describe
from benchmarks.harness.environment import environment
from benchmarks.harness.isolated import run_isolated
from benchmarks.harness.publish import publish
from benchmarks.harness.report import LEGEND, Row, print_table, read_baseline, write_json

TIMEOUT_S: Final = 900.0
"""The time limit for each benchmark that the command line does not name."""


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
    parser.add_argument("--page", action="store_true", help="write benchmarks/results.json, its tables and the chart")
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
    try:
        options.previous = read_baseline(options.baseline) if options.baseline else None
    except (OSError, ValueError, LookupError, TypeError) as error:
        parser.error(f"--baseline needs a file that --json has written, or benchmarks/results.json: {error!r}")
    return options


def main(arguments: Sequence[str]) -> int:
    """Run the benchmarks, and save the results after each one. Returns 1 if any of them failed."""
    options = parse(arguments)
    previous: dict[str, float] | None = options.previous
    effort = _effort(options)
    facts = environment(f"python -m benchmarks {shlex.join(arguments)}", effort) if options.page else {}
    console = Console(width=None if sys.stdout.isatty() else 120, highlight=False)
    console.print(f"{platform.python_implementation()} {platform.python_version()}, {os.cpu_count()} cores. {LEGEND}")

    measured: dict[str, list[Row]] = {}
    failed: dict[str, None] = {}
    for name, own_effort in _plan(options, effort, failed):
        print(f"{name} ...", file=sys.stderr, flush=True)
        started = time.monotonic()
        if (rows := run_isolated(name, own_effort, None if options.names else TIMEOUT_S)) is None:
            failed[name] = None
            continue
        failed.pop(name, None)
        if rows:
            measured[name] = rows
            if options.page:
                _warn_of_lost_rows(name, rows)
            before = previous and {key.removeprefix(f"{name}: "): value for key, value in previous.items()}
            print_table(console, f"{describe(name).title} ({time.monotonic() - started:.0f} s)", rows, before)
        if options.json:
            write_json(options.json, _qualified(measured))
        if options.page and measured:
            results.write(results.with_run(results.read(), results.Run(facts, measured)))
            publish()
    console.print("benchmarks/README.md leads to the methods and baselines. --help lists all benchmarks.")
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def _effort(options: argparse.Namespace) -> Effort:
    if options.quick:
        return Effort(rounds=2, scale=0.05, peers=options.peers)
    usual = Effort() if options.names or options.page else overview.EFFORT
    return Effort(rounds=options.rounds or usual.rounds, scale=options.scale * usual.scale, peers=options.peers)


def _plan(options: argparse.Namespace, effort: Effort, failed: Collection[str]) -> Iterator[tuple[str, Effort]]:
    """The benchmarks to run. Those of a selection that have `failed` get a second try, as after one slow fsync."""
    if options.names:
        yield from ((name, effort) for name in options.names)
        return
    yield from ((name, effort) for name in page.SELECTION) if options.page else overview.plan(effort)
    yield from [(name, effort) for name in failed]


def _warn_of_lost_rows(name: str, rows: Sequence[Row]) -> None:
    if lost := results.lost_rows(results.read(), name, rows):
        advice = "If a peer is missing, restore the files with git, and run `make bench-page`, which installs them."
        print(f"warning: {name} loses {len(lost)} published rows, such as {lost[0]!r}. {advice}", file=sys.stderr)


def _qualified(measured: Mapping[str, Sequence[Row]]) -> list[Row]:
    """The name of a row is unique only within its benchmark."""
    return [replace(row, name=f"{name}: {row.name}") for name, rows in measured.items() for row in rows]


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
