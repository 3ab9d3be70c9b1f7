"""Shutdown: SIGTERM for a saturated member with 200,000 grains that use `save_later`.

The member runs under `dbgrains run` with default settings, on Redis and on PostgreSQL. In each round, every vehicle
appends four positions to its state. The calls then continue during the shutdown, which is timed from the signal to the
exit of the process. Another member then reads every grain. It joins after the exit, or with `--successor` before the
signal, as in a rolling restart.

`python -m benchmarks.membership.shutdown --help` shows how to choose the sizes and the database.
"""

import argparse
import asyncio
import itertools
import signal
import time
from contextlib import AsyncExitStack
from typing import Final

import uvloop
from rich.console import Console

from benchmarks.fixtures.fleet import Fleet
from benchmarks.fixtures.stopping_member import (
    DATABASES,
    TIMEOUT_S,
    call_all,
    database_url,
    new_cluster,
    start_member,
    wait_for_members,
)
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, print_table
from dbgrains import ClusterConfig

GRAINS: Final = 200_000
ROUNDS: Final = 3


async def rows(effort: Effort) -> list[Row]:
    """The results for both databases."""
    grains = effort.operations(GRAINS)
    return [row for database in DATABASES for row in await measure(database, grains, ROUNDS, has_successor=False)]


async def measure(database: str, grains: int, rounds: int, *, has_successor: bool) -> list[Row]:
    """The results of one shutdown."""
    async with AsyncExitStack() as stack:
        url = await stack.enter_async_context(database_url(database))
        member = await stack.enter_async_context(await start_member(url))
        client = await stack.enter_async_context(new_cluster(url, client=True))
        fleet, is_loaded = Fleet(client), True
        for _ in range(rounds):
            await call_all(range(grains), fleet.report)
        numbers = itertools.takewhile(lambda _: is_loaded, itertools.cycle(range(grains)))
        load = asyncio.create_task(call_all(numbers, fleet.report))
        stack.callback(load.cancel)
        if has_successor:
            await stack.enter_async_context(await start_member(url))
            await wait_for_members(client, 2)

        started_at = time.perf_counter()
        member.send_signal(signal.SIGTERM)
        code = await member.wait(TIMEOUT_S)
        took_s = time.perf_counter() - started_at
        is_loaded = False

        if not has_successor:
            await stack.enter_async_context(await start_member(url))
        await load
        lost = sum((await call_all(range(grains), fleet.has_lost_changes)).values())

    name = f"{database}, {grains:,} grains"
    return [
        Row.of(
            f"{name}: grains with lost changes", lost, "", Target(at_most=0),
            note=f"{fleet.acknowledged.total():,} acknowledged reports; {fleet.failures:,} failed calls",
        ),
        Row.of(f"{name}: exit code", code, "", Target(at_most=0, at_least=0)),
        Row.of(
            f"{name}: from signal to exit", took_s, "s", Target(at_most=ClusterConfig().shutdown_timeout_s),
            note=f"{1e6 * took_s / grains:.0f} µs per grain; {member.output.count(' WARNING ')} warnings",
        ),
    ]  # fmt: skip


def main() -> None:
    """The command line, for one database and one size."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.membership.shutdown")
    parser.add_argument("--database", choices=DATABASES, default="redis", help="default: %(default)s")
    parser.add_argument("--grains", type=int, default=GRAINS, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="reports per grain; default: %(default)s")
    parser.add_argument("--successor", action="store_true", help="start another member before the signal")
    options = parser.parse_args()
    if options.grains < 1 or options.rounds < 1:
        parser.error("--grains and --rounds must be more than 0")
    results = uvloop.run(measure(options.database, options.grains, options.rounds, has_successor=options.successor))
    print_table(Console(width=120, highlight=False), "Shutdown", results, None)


if __name__ == "__main__":
    main()
