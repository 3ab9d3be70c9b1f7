"""Backlog: ordinary calls while one or three members drain 20,000 workflow runs that are all due.

Each run has slept, and has one empty step left. Every second, a client sends four transactions to active grains, four
to new grains, and four starts of the same workflow. Members have default settings, and the databases run without fsync.
Each scenario is watched to its end, or for five minutes.
`python -m benchmarks.workflows.backlog --help` shows how to run others.
"""

import argparse
import logging
from math import inf
from typing import Final

import structlog
import uvloop
from rich.console import Console

from benchmarks.fixtures.seeding import STORES, installed_stores
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, print_table
from benchmarks.workflows import heavy_steps
from benchmarks.workflows.backlog_drain import Scenario, drain
from benchmarks.workflows.backlog_member import STEPS_MAX

RUNS: Final = 20_000
WATCH_S: Final = 300.0


async def rows(effort: Effort) -> list[Row]:
    """The results of each store and number of members."""
    runs = effort.operations(RUNS)
    scenarios = [Scenario(store, runs, members, WATCH_S) for store in installed_stores() for members in (1, 3)]
    return [row for scenario in scenarios for row in await measure(scenario)]


async def measure(scenario: Scenario) -> list[Row]:
    """Failed calls, latency, memory, throughput and lease lapses."""
    outcome = await drain(scenario)
    name = f"{STORES[scenario.store]}, {scenario.members} {'member' if scenario.members == 1 else 'members'}"
    progress = f"{outcome.done:,} of {scenario.runs:,} in {outcome.seconds:.0f} s"
    none = Target(at_most=0)
    return [
        Row.of(f"{name}: failed calls", outcome.failures.total(), "calls", none, note=outcome.failures_text),
        Row.of(f"{name}: p99 latency", outcome.p99_ms, "ms", Target(), note=f"median {outcome.median_ms:.0f} ms"),
        Row.of(f"{name}: peak memory of a member", outcome.peak_mb, "MB", Target(at_most=250)),
        Row.of(f"{name}: runs completed", outcome.done / outcome.seconds, "/s", Target(), note=progress),
        Row.of(f"{name}: lease lapses", outcome.lapses, "lapses", none),
    ]


def main() -> None:
    """Run the one scenario that the command line describes."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.workflows.backlog", description="Drain one backlog of due runs."
    )
    parser.add_argument("store", choices=STORES)
    parser.add_argument("runs", type=int)
    parser.add_argument("--members", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=inf, help="stop after this time (default: at the end)")
    parser.add_argument("--heavy", action="store_true", help="use the steps and the memory limit of heavy_steps")
    parser.add_argument("--limited", action="store_true", help=f"use steps_max={STEPS_MAX}")
    options = parser.parse_args()
    if min(options.runs, options.members, options.seconds) <= 0:
        parser.error("runs, --members and --seconds must be positive")
    scenario = Scenario(options.store, options.runs, options.members, options.seconds, has_steps_max=options.limited)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    found = uvloop.run(heavy_steps.measure(scenario) if options.heavy else measure(scenario))
    print_table(Console(), f"{options.runs:,} due runs", found)


if __name__ == "__main__":
    main()
