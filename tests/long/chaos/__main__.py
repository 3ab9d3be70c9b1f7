"""The chaos table: python -m tests.long.chaos [--rows 1,18,40] [--lease default|fast|failover] [--minutes 60]
    [--pause 0.6] [--lookup database|partition|consistent-hash]

Five members, three clients and real Redis servers as processes; each row is one fault, with the observed values and
their limits. Exits with status 1 if a limit is exceeded.
"""

import argparse
import asyncio
import logging
import os
import sys
import time

import structlog

from tests.long.chaos.deployment import PAUSE_S
from tests.long.chaos.experiment import ROWS, experiments
from tests.long.chaos.member import DATABASE, LOOKUPS
from tests.support.progress import say


async def table(numbers: set[str], lease: str, minutes: float, pause_s: float, lookup: str) -> bool:
    """Print a row as soon as it is known; whether all hold."""
    rows = [row for row in ROWS if not numbers or row.number in numbers]
    say(f"{len(rows)} experiments, {lookup} lookup, lease profile {lease}, {os.cpu_count()} cores\n")
    say("In each row that says nothing else: no double activations, no leaks, no lost acknowledged writes (where Redis")
    say("itself loses none).\n")
    say("| # | Fault | Observed (limit) |")
    say("|---|---|---|")
    holds, began = True, time.monotonic()
    async for row, outcome in experiments(rows, lease, minutes, pause_s, lookup):
        seen = [str(finding) for finding in outcome.findings if not (finding.in_each_row and finding.holds)]
        name = row.name.replace("|", "\\|")
        say(f"| {row.number} | {name} | {'; '.join(seen)} |")
        holds &= outcome.holds
    say(f"\n{'all hold' if holds else 'NOT all hold'}, {time.monotonic() - began:.0f} s")
    return holds


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--rows", default="", help="comma-separated row numbers (default: all)")
    made.add_argument("--lease", default="default", choices=["fast", "default", "failover"])
    made.add_argument("--lookup", default=DATABASE, choices=LOOKUPS)
    made.add_argument("--minutes", type=float, default=1.0, help="duration of the soak tests S1 and S2")
    made.add_argument("--pause", type=float, default=PAUSE_S, help="seconds between a client's calls to one grain")
    options = made.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    numbers = set(options.rows.split(",")) if options.rows else set()
    return 0 if asyncio.run(table(numbers, options.lease, options.minutes, options.pause, options.lookup)) else 1


if __name__ == "__main__":
    sys.exit(main())
