"""Large member: pauses, lapsed leases, memory and idle CPU with 500,000 stateful grains on one member.

The grain is a vehicle on Redis. Each report appends four positions to its state, and calls `save_later`. A client in
another process activates every grain with a report. For the next ten minutes, 64 callers report to random grains; one
operation in five instead deactivates the oldest grain and activates a new one. The member then idles, gets more load,
and shuts down with saves pending. Its successor checks every tenth grain for lost changes.

The member runs under `dbgrains run`, and with half as many grains embedded in an application.

`python -m benchmarks.activations.large_member --help` shows how to choose the state, size, duration and host.
"""

import argparse
import asyncio
import random
import signal
import time
from contextlib import AsyncExitStack
from typing import Final

import psutil
import uvloop
from redis.asyncio import Redis
from rich.console import Console

from benchmarks.fixtures import sized_member
from benchmarks.fixtures.fleet import KINDS, TIMEOUT_S, Fleet
from benchmarks.fixtures.sized_member import CLUSTER, REDIS_VARIABLE, SHUTDOWN_TIMEOUT_S, Report
from benchmarks.fixtures.stopping_member import call_all
from benchmarks.fixtures.vehicle import SAVE_WITHIN_S
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, print_table
from dbgrains import Cluster, DbgrainsError
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = 500_000
DURATION_S: Final = 600.0
IDLE_MAX_S: Final = 20.0

CALLERS: Final = 64
CHURN_FRACTION: Final = 0.2
MEMORY_SAMPLES: Final = 10
CHECK_EVERY: Final = 10

HOSTS: Final = {
    "run": ("dbgrains", "run", f"{sized_member.__name__}:member"),
    "embedded": (sized_member.__name__,),
}
"""The arguments of `python -m` that start the member."""


async def rows(effort: Effort) -> list[Row]:
    """The results for both hosts."""
    grains, duration_s = effort.operations(GRAINS), DURATION_S * effort.scale
    return await measure("run", grains, duration_s) + await measure("embedded", grains // 2, duration_s)


class Load:
    """The calls of the client. The active grains are those numbered from `oldest` up to `oldest + grains`."""

    def __init__(self, fleet: Fleet, grains: int) -> None:
        self._fleet = fleet
        self._grains = grains
        self._random = random.Random(0)
        self.oldest = 0

    async def fill(self) -> float:
        """Report to every grain once, and return the calls per second."""
        started_at = time.perf_counter()
        await call_all(range(self._grains), self._fleet.report)
        return self._grains / (time.perf_counter() - started_at)

    async def churn(self, duration_s: float) -> None:
        """Call and replace grains for this long."""
        deadline = time.monotonic() + duration_s

        async def caller() -> None:
            while time.monotonic() < deadline:
                await self._call_or_replace()

        await asyncio.gather(*(caller() for _ in range(CALLERS)))

    async def _call_or_replace(self) -> None:
        if self._random.random() < CHURN_FRACTION:
            replaced, self.oldest = self.oldest, self.oldest + 1
            try:
                await self._fleet.grain(replaced).deactivate()
            except DbgrainsError:
                self._fleet.failures += 1
            number = replaced + self._grains
        else:  # spare the oldest tenth, or a late call would reactivate a replaced grain
            number = self.oldest + self._random.randrange(self._grains // 10, self._grains)
        await self._fleet.report(number)


async def measure(host: str, grains: int, duration_s: float, state: str = "vehicle") -> list[Row]:
    """The results for one member. Raises if the member is killed."""
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
        redis = await stack.enter_async_context(Redis.from_url(server.url))

        async def start_member() -> MemberProcess:
            started = await MemberProcess.start(*HOSTS[host], environment={REDIS_VARIABLE: server.url})
            return await stack.enter_async_context(started)

        member = await start_member()
        client = await stack.enter_async_context(Cluster(CLUSTER, redis=server.url, client=True))
        fleet = Fleet(client, KINDS[state])
        process, load = psutil.Process(member.pid), Load(fleet, grains)

        async def redis_bytes() -> int:
            return int((await redis.info("memory"))["used_memory"])

        await fleet.grain(0).report_count()
        empty_bytes, empty_redis_bytes = process.memory_info().rss, await redis_bytes()
        first_rate = await load.fill()
        first_reports = fleet.acknowledged.total()
        resident = [process.memory_info().rss]
        for _ in range(MEMORY_SAMPLES):
            await load.churn(duration_s / MEMORY_SAMPLES)
            resident.append(process.memory_info().rss)
        observed = await client.grain(Report, "report", timeout=TIMEOUT_S).finish()
        reports, replaced = fleet.acknowledged.total(), load.oldest
        await asyncio.sleep(min(SAVE_WITHIN_S, duration_s))  # pending saves would count as idle CPU time
        idle_percent = await _cpu_percent(process, min(IDLE_MAX_S, duration_s))
        thaws = member.output.count("frozen objects collected")
        stored_bytes = (await redis_bytes() - empty_redis_bytes) / (grains + replaced)
        await load.churn(min(SAVE_WITHIN_S, duration_s))
        started_at = time.perf_counter()
        member.send_signal(signal.SIGTERM)
        code = await member.wait(2 * SHUTDOWN_TIMEOUT_S)
        shutdown_rate = grains / (time.perf_counter() - started_at)
        await start_member()
        lost = await call_all(range(0, grains + load.oldest, CHECK_EVERY), fleet.has_lost_changes)

    name, lag = f"{host}, {grains:,} grains", observed.lag
    return [
        Row.of(
            f"{name}: grains with lost changes", sum(lost.values()), "", Target(at_most=0),
            note=f"of {len(lost):,} checked; {fleet.failures} failed calls",
        ),
        Row.of(f"{name}: exit code", code, "", Target(at_most=0, at_least=0)),
        Row.of(f"{name}: lapsed leases", observed.lapses, "", Target(at_most=0)),
        Row.of(
            f"{name}: longest pause", 1e3 * lag.wall_s, "ms", Target(at_most=500.0 if host == "run" else None),
            note=f"CPU time {1e3 * lag.processor_s:.0f} ms; longest collection {1e3 * lag.collection_s:.0f} ms; "
            f"{thaws} thaws",
        ),
        Row.of(
            f"{name}: memory after {duration_s:g} s", resident[-1] / 1e6, "MB", Target(),
            note="MB over time: " + " ".join(f"{size / 1e6:.0f}" for size in resident),
        ),
        Row.of(f"{name}: memory per grain, one report", (resident[0] - empty_bytes) / grains, "B", Target()),
        Row.of(
            f"{name}: Redis memory per grain", stored_bytes, "B", Target(),
            note=f"after {reports / (grains + replaced):.1f} reports on average",
        ),
        Row.of(f"{name}: idle CPU", idle_percent, "%", Target(at_most=5.0)),
        Row.of(f"{name}: first calls", first_rate, "/s", Target()),
        Row.of(
            f"{name}: reports with churn", (reports - first_reports) / duration_s, "/s", Target(),
            note=f"{replaced:,} grains replaced; {observed.activations:,} activations at the end",
        ),
        Row.of(f"{name}: deactivations at shutdown", shutdown_rate, "/s", Target()),
    ]  # fmt: skip


async def _cpu_percent(process: psutil.Process, duration_s: float) -> float:
    process.cpu_percent()
    await asyncio.sleep(duration_s)
    return float(process.cpu_percent())


def main() -> None:
    """The command line, for one host and one size."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.activations.large_member")
    parser.add_argument("--host", choices=sorted(HOSTS), default="run", help="default: %(default)s")
    parser.add_argument("--state", choices=list(KINDS), default="vehicle", help="default: %(default)s")
    parser.add_argument("--grains", type=int, default=GRAINS, help="default: %(default)s")
    parser.add_argument("--duration", type=float, default=DURATION_S, help="seconds of churn; default: %(default)s")
    options = parser.parse_args()
    if options.grains < 1 or not options.duration > 0:
        parser.error("--grains and --duration must be more than 0")
    results = uvloop.run(measure(options.host, options.grains, options.duration, options.state))
    print_table(Console(width=120, highlight=False), "Large member", results, None)


if __name__ == "__main__":
    main()
