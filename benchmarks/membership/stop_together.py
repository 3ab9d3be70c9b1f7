"""Stop together: lost work when both workers of `dbgrains run` get SIGTERM under load, in 20 rounds.

The workers have default settings, on Redis and on PostgreSQL. In each round they start, 64 callers place orders with
2,000 sessions, and the signal arrives during the load. A session counts each order in a ledger grain from the method,
in a report grain from `on_stopping`, and in its own state with `save_later`. The workers of the next round read the
three stored counts, which must each equal the number of acknowledged orders. A call that never started is no loss.

`python -m benchmarks.membership.stop_together --help` shows how to choose the sizes and the database.
"""

import argparse
import asyncio
import random
import signal
import time
from collections import Counter
from typing import Final

import uvloop
from rich.console import Console

from benchmarks.fixtures.stopping_member import (
    DATABASES,
    TIMEOUT_S,
    TOTALS,
    Session,
    Total,
    call_all,
    database_url,
    new_cluster,
    start_member,
    wait_for_members,
)
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, print_table
from dbgrains import Cluster, ClusterConfig, DbgrainsError, Outcome
from dbgrains.testing.member_process import MemberProcess

ROUNDS: Final = 20
SESSIONS: Final = 2_000
WORKERS: Final = 2
CALLERS: Final = 64
LOAD_S: Final = 2.0


async def rows(effort: Effort) -> list[Row]:
    """The results for both databases."""
    rounds, sessions = max(1, round(ROUNDS * effort.scale)), effort.operations(SESSIONS)
    return [row for database in DATABASES for row in await measure(database, rounds, sessions)]


class Load:
    """The calls of the clients, and their outcomes over all rounds."""

    def __init__(self, sessions: int) -> None:
        self._sessions = sessions
        self._random = random.Random(0)
        self.acknowledged = 0
        self.failures: Counter[str] = Counter()
        """The calls that failed although they may have started, by error type."""

    async def stop_under_load(self, client: Cluster, workers: MemberProcess) -> tuple[int, float]:
        """Signal the workers during the load. Returns their exit code, and the seconds until they exited."""

        async def caller() -> None:
            while workers.exit_code is None:
                try:
                    await client.grain(Session, str(self._random.randrange(self._sessions))).order()
                except DbgrainsError as error:
                    if error.outcome is not Outcome.NOT_STARTED:
                        self.failures[type(error).__name__] += 1
                    return
                self.acknowledged += 1

        callers = asyncio.gather(*(caller() for _ in range(CALLERS)))
        await asyncio.sleep(LOAD_S)
        started_at = time.perf_counter()
        workers.send_signal(signal.SIGTERM)
        code = await workers.wait(TIMEOUT_S)
        took_s = time.perf_counter() - started_at
        await callers  # calls that found no member time out, and must not reach the next round
        return code, took_s

    async def stored_counts(self, client: Cluster) -> list[int]:
        """The orders in the ledger, in the report, and in the state of the sessions."""
        results = [
            await call_all(range(TOTALS), lambda n: client.grain(Total, f"ledger-{n}", timeout=TIMEOUT_S).add(0)),
            await call_all(range(TOTALS), lambda n: client.grain(Total, f"report-{n}", timeout=TIMEOUT_S).add(0)),
            await call_all(range(self._sessions), lambda n: client.grain(Session, str(n), timeout=TIMEOUT_S).get()),
        ]
        return [sum(counts.values()) for counts in results]


async def measure(database: str, rounds: int, sessions: int) -> list[Row]:
    """The results of all rounds on one database."""
    load = Load(sessions)
    largest_difference = 0
    stops: list[tuple[int, float]] = []
    async with database_url(database) as url:
        for number in range(rounds + 1):  # the last workers only read the counts
            async with await start_member(url, WORKERS) as workers, new_cluster(url, client=True) as client:
                await wait_for_members(client, WORKERS)
                differences = [abs(count - load.acknowledged) for count in await load.stored_counts(client)]
                largest_difference = max(largest_difference, *differences)
                if number < rounds:
                    stops.append(await load.stop_under_load(client, workers))

    name = f"{database}, {rounds} rounds"
    return [
        Row.of(
            f"{name}: orders lost or counted twice", largest_difference, "", Target(at_most=0),
            note=f"{load.acknowledged:,} orders",
        ),
        Row.of(
            f"{name}: calls that failed after they may have started", load.failures.total(), "", Target(at_most=0),
            note=", ".join(f"{count} {error}" for error, count in load.failures.items()),
        ),
        Row.of(f"{name}: exit codes other than 0", sum(code != 0 for code, _ in stops), "", Target(at_most=0)),
        Row.of(
            f"{name}: longest time from signal to exit", max(took_s for _, took_s in stops), "s",
            Target(at_most=ClusterConfig().shutdown_timeout_s),
        ),
    ]  # fmt: skip


def main() -> None:
    """The command line, for one database and one size."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.membership.stop_together")
    parser.add_argument("--database", choices=DATABASES, default="redis", help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="default: %(default)s")
    parser.add_argument("--sessions", type=int, default=SESSIONS, help="default: %(default)s")
    options = parser.parse_args()
    if options.rounds < 1 or options.sessions < 1:
        parser.error("--rounds and --sessions must be more than 0")
    results = uvloop.run(measure(options.database, options.rounds, options.sessions))
    print_table(Console(width=120, highlight=False), "Stop together", results, None)


if __name__ == "__main__":
    main()
