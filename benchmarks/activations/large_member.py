"""Large member: pauses, lapsed leases, memory and idle CPU with 500,000 stateful grains on one member.

The grain is a typed counter with one `State`, on Redis. A client in another process activates every grain with a read,
and then runs one transaction on each. For the next ten minutes, 64 callers run transactions on random grains; one
operation in five instead deactivates the oldest grain and activates a new one. Then the member idles, and shuts down.
It runs under `dbgrains run`, and with half as many grains embedded in an application.

`python -m benchmarks.activations.large_member --help` shows how to choose the size, the duration and the host.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Final

import psutil
import uvloop
from redis.asyncio import Redis
from rich.console import Console

from benchmarks.fixtures import sized_member
from benchmarks.fixtures.counter import SavingCounter
from benchmarks.fixtures.sized_member import CLUSTER, REDIS_VARIABLE, SHUTDOWN_TIMEOUT_S, Report
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, print_table
from dbgrains import Cluster, DbgrainsError
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = 500_000
DURATION_S: Final = 600.0
IDLE_MAX_S: Final = 20.0

CALLERS: Final = 64
FILLING_CALLERS: Final = 500
CHURN_FRACTION: Final = 0.2
MEMORY_SAMPLES: Final = 10
TIMEOUT_S: Final = 60.0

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

    def __init__(self, client: Cluster, grains: int) -> None:
        self._client = client
        self._grains = grains
        self._random = random.Random(0)
        self.oldest = 0
        self.transactions = 0
        self.failures = 0

    @contextmanager
    def _counting_failure(self) -> Iterator[None]:
        """A lapsed lease fails the calls in flight. The run continues, so that it can report the lapse."""
        try:
            yield
        except DbgrainsError:
            self.failures += 1

    def _counter(self, number: int) -> SavingCounter:
        return self._client.grain(SavingCounter, f"user-{number}", timeout=TIMEOUT_S)

    async def call_all(self, call: Callable[[SavingCounter], Awaitable[int]], expected: int) -> float:
        """Call every grain once, and return the calls per second."""
        numbers, started_at = iter(range(self._grains)), time.perf_counter()

        async def caller() -> None:
            for number in numbers:
                with self._counting_failure():
                    assert await call(self._counter(number)) == expected

        await asyncio.gather(*(caller() for _ in range(FILLING_CALLERS)))
        return self._grains / (time.perf_counter() - started_at)

    async def churn(self, duration_s: float) -> None:
        """Call and replace grains for this long."""
        deadline = time.monotonic() + duration_s

        async def caller() -> None:
            while time.monotonic() < deadline:
                with self._counting_failure():
                    await self._call_or_replace()
                    self.transactions += 1

        await asyncio.gather(*(caller() for _ in range(CALLERS)))

    async def _call_or_replace(self) -> None:
        if self._random.random() < CHURN_FRACTION:
            replaced, self.oldest = self.oldest, self.oldest + 1
            await self._counter(replaced).deactivate()
            number = replaced + self._grains
        else:  # spare the oldest tenth, or a late call would reactivate a replaced grain
            number = self.oldest + self._random.randrange(self._grains // 10, self._grains)
        await self._counter(number).increment()


async def measure(host: str, grains: int, duration_s: float) -> list[Row]:
    """The results for one member. Raises if the member is killed."""
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
        redis = await stack.enter_async_context(Redis.from_url(server.url))
        member = await MemberProcess.start(*HOSTS[host], environment={REDIS_VARIABLE: server.url})
        await stack.enter_async_context(member)
        client = await stack.enter_async_context(Cluster(CLUSTER, redis=server.url, client=True))
        process, load = psutil.Process(member.pid), Load(client, grains)

        async def redis_bytes() -> int:
            return int((await redis.info("memory"))["used_memory"])

        await client.grain(SavingCounter, "first", timeout=TIMEOUT_S).increment()
        empty_bytes, empty_redis_bytes = process.memory_info().rss, await redis_bytes()
        first_rate = await load.call_all(lambda counter: counter.get(), expected=0)
        record_bytes = (await redis_bytes() - empty_redis_bytes) / grains
        later_rate = await load.call_all(lambda counter: counter.increment(), expected=1)
        stored_bytes = (await redis_bytes() - empty_redis_bytes) / grains
        resident = [process.memory_info().rss]
        for _ in range(MEMORY_SAMPLES):
            await load.churn(duration_s / MEMORY_SAMPLES)
            resident.append(process.memory_info().rss)
        observed = await client.grain(Report, "report", timeout=TIMEOUT_S).finish()
        idle_percent = await _cpu_percent(process, min(IDLE_MAX_S, duration_s))
        thaws = member.output.count("frozen objects collected")
        started_at = time.perf_counter()
        member.send_signal(signal.SIGTERM)
        assert await member.wait(2 * SHUTDOWN_TIMEOUT_S) == 0, member.output
        shutdown_rate = grains / (time.perf_counter() - started_at)

    name, lag = f"{host}, {grains:,} grains", observed.lag
    return [
        Row.of(f"{name}: lapsed leases", observed.lapses, "", Target(at_most=0), note=f"{load.failures} failed calls"),
        Row.of(
            f"{name}: longest pause", 1e3 * lag.wall_s, "ms", Target(at_most=500.0 if host == "run" else None),
            note=f"CPU time {1e3 * lag.processor_s:.0f} ms; longest collection {1e3 * lag.collection_s:.0f} ms; "
            f"{thaws} thaws",
        ),
        Row.of(
            f"{name}: memory after {duration_s:g} s", resident[-1] / 1e6, "MB", Target(ratio_at_most=1.1),
            floor=resident[len(resident) // 2] / 1e6,
            note="baseline: at half time; MB over time: " + " ".join(f"{size / 1e6:.0f}" for size in resident),
        ),
        Row.of(f"{name}: resident memory per grain", (resident[0] - empty_bytes) / grains, "B", Target()),
        Row.of(
            f"{name}: Redis memory per activation record", record_bytes, "B", Target(),
            note=f"{stored_bytes:.0f} B with the state",
        ),
        Row.of(f"{name}: idle CPU", idle_percent, "%", Target(at_most=5.0)),
        Row.of(f"{name}: first calls", first_rate, "/s", Target()),
        Row.of(f"{name}: first transactions", later_rate, "/s", Target()),
        Row.of(
            f"{name}: transactions with churn", load.transactions / duration_s, "/s", Target(),
            note=f"{load.oldest:,} grains replaced; {observed.activations:,} activations at the end",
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
    parser.add_argument("--grains", type=int, default=GRAINS, help="default: %(default)s")
    parser.add_argument("--duration", type=float, default=DURATION_S, help="seconds of churn; default: %(default)s")
    options = parser.parse_args()
    if options.grains < 1 or not options.duration > 0:
        parser.error("--grains and --duration must be more than 0")
    results = uvloop.run(measure(options.host, options.grains, options.duration))
    print_table(Console(width=120, highlight=False), "Large member", results, None)


if __name__ == "__main__":
    main()
