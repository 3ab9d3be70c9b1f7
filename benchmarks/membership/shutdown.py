"""Shutdown: SIGTERM for a member with 200,000 stateful grains, 20,000 of them unsaved.

The member runs under `dbgrains run` with default settings, on Redis and on PostgreSQL. Each grain saves a value, and
every tenth then changes it with `save_later`. The time runs from the signal to the exit of the process. Another member
then reads every grain. It joins after the exit, or with `--successor` before the signal, as in a rolling restart.

`python -m benchmarks.membership.shutdown --help` shows how to choose the sizes and the database.
"""

from __future__ import annotations

import argparse
import signal
import time
from contextlib import AsyncExitStack
from typing import Final

import uvloop
from rich.console import Console

from benchmarks.fixtures.stopping_member import (
    DATABASES,
    TIMEOUT_S,
    Vehicle,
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
UNSAVED: Final = 20_000


async def rows(effort: Effort) -> list[Row]:
    """The results for both databases."""
    grains, unsaved = effort.operations(GRAINS), effort.operations(UNSAVED)
    return [row for database in DATABASES for row in await measure(database, grains, unsaved, has_successor=False)]


async def measure(database: str, grains: int, unsaved: int, *, has_successor: bool) -> list[Row]:
    """The results of one shutdown. Raises if a call fails."""
    changed = {index * grains // unsaved for index in range(unsaved)}
    async with AsyncExitStack() as stack:
        url = await stack.enter_async_context(database_url(database))
        member = await stack.enter_async_context(await start_member(url))
        client = await stack.enter_async_context(new_cluster(url, client=True))

        def vehicle(number: int) -> Vehicle:
            return client.grain(Vehicle, f"vehicle-{number}", timeout=TIMEOUT_S)

        await call_all(range(grains), lambda number: vehicle(number).store(1))
        await call_all(changed, lambda number: vehicle(number).report(2))
        if has_successor:
            await stack.enter_async_context(await start_member(url))
            await wait_for_members(client, 2)

        started_at = time.perf_counter()
        member.send_signal(signal.SIGTERM)
        code = await member.wait(TIMEOUT_S)
        took_s = time.perf_counter() - started_at

        if not has_successor:
            await stack.enter_async_context(await start_member(url))
        stored = await call_all(range(grains), lambda number: vehicle(number).get())

    lost = sum(position != (2 if number in changed else 1) for number, position in stored.items())
    name = f"{database}, {grains:,} grains, {unsaved:,} unsaved"
    return [
        Row.of(f"{name}: grains with a wrong stored value", lost, "", Target(at_most=0)),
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
    parser.add_argument("--unsaved", type=int, default=UNSAVED, help="default: %(default)s")
    parser.add_argument("--successor", action="store_true", help="start another member before the signal")
    options = parser.parse_args()
    if options.grains < 1 or not 0 <= options.unsaved <= options.grains:
        parser.error("--grains must be more than 0, and --unsaved from 0 to --grains")
    results = uvloop.run(measure(options.database, options.grains, options.unsaved, has_successor=options.successor))
    print_table(Console(width=120, highlight=False), "Shutdown", results, None)


if __name__ == "__main__":
    main()
