"""Stores a backlog of due runs, starts members, and watches them drain it while a client makes ordinary calls."""

import asyncio
import itertools
import json
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any, Final

import psutil

from benchmarks.fixtures.seeding import TEMPLATE, Database, a_database
from benchmarks.workflows.backlog_member import CLUSTER, Account, Subscription, cluster_of
from dbgrains import Cluster, DbgrainsError
from dbgrains.testing.member_process import MemberProcess

MB: Final = 2**20

TEMPLATE_SLEEP_S: Final = 4.0
"""The member that stores the template must have stopped before the template wakes."""

START_S: Final = 90.0
CALL_INTERVAL_S: Final = 0.25
MEMORY_CHECK_S: Final = 0.02
PROGRESS_S: Final = 10.0
WARM_ACCOUNTS: Final = 20
DAY_S: Final = 86_400.0


@dataclass(frozen=True)
class Scenario:
    store: str
    runs: int
    members: int = 1
    watch_s: float = inf
    """Stop after this time, even if runs are left."""
    held_bytes: int = 0
    step_s: float = 0.0
    has_steps_max: bool = False
    memory_max_mb: float = inf
    """A member above this is killed and restarted, as in a container."""

    @property
    def kind(self) -> str:
        return "subscription.renew_limited" if self.has_steps_max else "subscription.renew"

    def workflow_of(self, subscription: Subscription) -> Any:
        return subscription.renew_limited if self.has_steps_max else subscription.renew


@dataclass
class Outcome:
    done: int = 0
    seconds: float = 0.0
    peak_mb: float = 0.0
    """The resident memory of the largest member."""
    kills: int = 0
    lapses: int = 0
    latencies_s: list[float] = field(default_factory=list)
    """Of all ordinary calls, including those that failed."""
    failures: Counter[str] = field(default_factory=Counter)

    @property
    def p99_ms(self) -> float:
        return 1e3 * sorted(self.latencies_s)[int(0.99 * len(self.latencies_s))]

    @property
    def median_ms(self) -> float:
        return 1e3 * statistics.median(self.latencies_s)

    @property
    def failures_text(self) -> str:
        causes = [f"{count} × {cause}" for cause, count in self.failures.most_common()]
        return "; ".join([f"{self.failures.total()} of {len(self.latencies_s):,} calls failed", *causes])


async def drain(scenario: Scenario) -> Outcome:
    """Run a scenario on a new database. The clock starts when the first run wakes."""
    async with a_database(scenario.store, CLUSTER) as database:
        with tempfile.NamedTemporaryFile() as lapses:
            return await _Drain(scenario, database, Path(lapses.name)).run()


class _Drain:
    def __init__(self, scenario: Scenario, database: Database, lapses: Path) -> None:
        self._scenario, self._database, self._lapses = scenario, database, lapses
        self._outcome = Outcome()

    async def run(self) -> Outcome:
        await self._seed()
        async with asyncio.TaskGroup() as tasks:
            members = [tasks.create_task(self._supervise_member()) for _ in range(self._scenario.members)]
            await self._until_first_run_wakes()
            await self._call_during(tasks.create_task(self._watch_progress()))
            for member in members:
                member.cancel()
        self._outcome.lapses += len(self._lapses.read_bytes().splitlines())
        return self._outcome

    async def _seed(self) -> None:
        scenario = self._scenario
        async with cluster_of(self._database.options) as cluster:
            await cluster.grain(Account, "first", timeout=60).deposit(1)  # waits until the member can activate grains
            renew = scenario.workflow_of(cluster.grain(Subscription, TEMPLATE))
            await renew.start(TEMPLATE_SLEEP_S, scenario.held_bytes, scenario.step_s)
        if await self._count("waiting") != 1:
            raise RuntimeError("the template run woke before its member had stopped; try again on a quieter machine")
        await asyncio.gather(self._database.copy(scenario.kind, scenario.runs - 1), asyncio.sleep(TEMPLATE_SLEEP_S))

    async def _count(self, state: str) -> int:
        """Ask the database, because the members may be unable to respond."""
        return await self._database.count_indexed(f"{self._scenario.kind}/run_state/{state}".encode())

    async def _until_first_run_wakes(self) -> None:
        """A cluster that was down starts with a quarantine, which would delay calls even without a backlog."""
        async with asyncio.timeout(START_S):
            while not await self._count("running") and not await self._count("done"):
                await asyncio.sleep(0.05)

    async def _supervise_member(self) -> None:
        arguments = json.dumps(self._database.options), str(self._lapses)
        while True:
            member = await MemberProcess.start(
                "benchmarks.workflows.backlog_member", *arguments, ready_timeout_s=START_S
            )
            async with member:
                try:
                    await self._until_out_of_memory(psutil.Process(member.pid))
                    self._outcome.kills += 1
                except psutil.NoSuchProcess:
                    if await member.wait(START_S) != -signal.SIGALRM:
                        raise
                    self._outcome.lapses += 1  # the hard fence ends a member that is blocked beyond its lease
                finally:
                    member.kill()

    async def _until_out_of_memory(self, process: psutil.Process) -> None:
        resident_mb = 0.0
        while resident_mb <= self._scenario.memory_max_mb:
            await asyncio.sleep(MEMORY_CHECK_S)
            resident_mb = process.memory_info().rss / MB
            self._outcome.peak_mb = max(self._outcome.peak_mb, resident_mb)

    async def _watch_progress(self) -> None:
        scenario, outcome = self._scenario, self._outcome
        started, printed_s = time.monotonic(), 0.0
        while outcome.done < scenario.runs and outcome.seconds < scenario.watch_s:
            await asyncio.sleep(max(0.25, outcome.done / 40_000))  # PostgreSQL reads every entry that it counts
            outcome.done, outcome.seconds = await self._count("done"), time.monotonic() - started
            if outcome.seconds >= printed_s + PROGRESS_S:
                printed_s = outcome.seconds
                progress = f"{outcome.done:,} done, {outcome.peak_mb:.0f} MB, {outcome.kills} kills"
                print(f"  {printed_s:.0f} s: {progress}, {outcome.failures_text}", file=sys.stderr, flush=True)

    async def _call_during(self, watching: asyncio.Task[None]) -> None:
        """Send calls at a fixed rate, however slow the responses are, and wait for the last of them."""
        async with cluster_of(self._database.options, client=True) as client, asyncio.TaskGroup() as calls:
            for number in itertools.count():
                for name, call in self._ordinary_calls(client, number).items():
                    calls.create_task(self._measure(name, call))
                await asyncio.sleep(CALL_INTERVAL_S)
                if watching.done():
                    return

    def _ordinary_calls(self, client: Cluster, number: int) -> dict[str, Awaitable[object]]:
        renew = self._scenario.workflow_of(client.grain(Subscription, f"new-{number}"))
        return {
            "active grain": client.grain(Account, f"warm-{number % WARM_ACCOUNTS}").deposit(1),
            "new grain": client.grain(Account, f"cold-{number}").deposit(1),
            "start": renew.start(DAY_S, 0, 0.0),
        }

    async def _measure(self, name: str, call: Awaitable[object]) -> None:
        started = time.monotonic()
        try:
            await call
        except DbgrainsError as error:
            self._outcome.failures[f"{type(error).__name__} ({name})"] += 1
        self._outcome.latencies_s.append(time.monotonic() - started)
