"""Scale-out: how soon the load is even after a third member joins two with 30,000 write-behind grains each.

The members are processes with default settings, on Redis. Each call adds one to a counter, and saves it with
`save_later(within=5)`. A client calls all grains in turn, 2,000 times a second, before and during the two minutes after
the join. The imbalance is the largest difference between a member's number of grains and the mean. Every reply must be
the number of calls that its grain has had. At the end the members are killed, and a new one reads all stored counters.

`python -m benchmarks.membership.scale_out --help` shows how to choose the size, the load and the duration.
"""

import argparse
import asyncio
import itertools
import math
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from statistics import fmean
from typing import Final

import uvloop
from rich.console import Console

from benchmarks.fixtures import scale_out_member
from benchmarks.fixtures.scale_out_member import CLUSTER, SAVE_WITHIN_S, Views, census_kind
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, print_table
from dbgrains import Cluster, DbgrainsError
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS_PER_MEMBER: Final = 30_000
CALLS_PER_S: Final = 2_000.0
DURATION_S: Final = 120.0

EVEN_PERCENT: Final = 15.0
EVEN_WITHIN_S: Final = 120.0

CALLERS: Final = 256
SETUP_TIMEOUT_S: Final = 60.0


async def rows(effort: Effort) -> list[Row]:
    """The results with the default load."""
    return await measure(effort.operations(GRAINS_PER_MEMBER), CALLS_PER_S, max(30.0, DURATION_S * effort.scale))


class Load:
    """The calls of the client, and the count that it expects in each grain."""

    def __init__(self, client: Cluster, grains: int) -> None:
        self._client = client
        self._acknowledged = [0] * grains
        self._failed = [0] * grains
        """The calls that raised, which may or may not have run."""
        self._in_flight: set[int] = set()
        self.wrong_grains: set[int] = set()
        """The grains that have lost or duplicated an update."""
        self.latencies_s: list[float] = []
        self.is_stopping = False

    @property
    def failed_calls(self) -> int:
        return sum(self._failed)

    async def activate_all(self) -> None:
        await self._for_each_grain(lambda number: self._add(number, SETUP_TIMEOUT_S))
        self.latencies_s.clear()

    async def read_all(self) -> None:
        async def read(number: int) -> None:
            self._check(number, await self._client.grain(Views, str(number), timeout=SETUP_TIMEOUT_S).get())

        await self._for_each_grain(read)

    async def keep_calling(self, per_s: float) -> None:
        """Call the grains in turn until `is_stopping`. A grain has one call at a time, so that its reply is known."""
        sequence, started_at = itertools.count(), time.monotonic()

        async def caller() -> None:
            while not self.is_stopping:
                position = next(sequence)
                await asyncio.sleep(started_at + position / per_s - time.monotonic())
                if (number := position % len(self._acknowledged)) not in self._in_flight:
                    await self._add(number, timeout=None)

        await asyncio.gather(*(caller() for _ in range(CALLERS)))

    async def _for_each_grain(self, call: Callable[[int], Awaitable[None]]) -> None:
        numbers = iter(range(len(self._acknowledged)))

        async def caller() -> None:
            for number in numbers:
                await call(number)

        await asyncio.gather(*(caller() for _ in range(CALLERS)))

    async def _add(self, number: int, timeout: float | None) -> None:
        self._in_flight.add(number)
        called_at = time.monotonic()
        try:
            count = await self._client.grain(Views, str(number), timeout=timeout).add()
        except DbgrainsError:
            self._failed[number] += 1
        else:
            self._acknowledged[number] += 1
            self._check(number, count)
        self.latencies_s.append(time.monotonic() - called_at)
        self._in_flight.remove(number)

    def _check(self, number: int, count: int) -> None:
        if not 0 <= count - self._acknowledged[number] <= self._failed[number]:
            self.wrong_grains.add(number)


async def measure(grains_per_member: int, calls_per_s: float, duration_s: float) -> list[Row]:
    """The results of one scale-out from two members to three."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))

        async def start(name: str) -> MemberProcess:
            process = await MemberProcess.start(scale_out_member.__name__, redis.url, name)
            return await stack.enter_async_context(process)

        members = [await start("a"), await start("b")]
        client = await stack.enter_async_context(Cluster(CLUSTER, redis=redis.url, client=True))
        load = Load(client, 2 * grains_per_member)
        await load.activate_all()

        async with asyncio.TaskGroup() as tasks:
            started_at = time.monotonic()
            tasks.create_task(load.keep_calling(calls_per_s))
            members.append(await start("c"))
            samples = await _sample_counts(client, "abc", duration_s)
            load.is_stopping = True
        achieved_per_s = len(load.latencies_s) / (time.monotonic() - started_at)

        await asyncio.sleep(2 * SAVE_WITHIN_S)
        for member in members:
            member.kill()
        await start("d")
        await load.read_all()

    first, last = samples[0][1], samples[-1][1]
    latencies_s = sorted(load.latencies_s)
    return [
        Row.of(
            f"time until the load stays within {EVEN_PERCENT:g}% of even", _even_after_s(samples), "s",
            Target(at_most=EVEN_WITHIN_S), note=f"grains at the join: {first}",
        ),
        Row.of(
            f"imbalance after {duration_s:g} s", _imbalance_percent(last), "%", Target(at_most=EVEN_PERCENT),
            note=f"grains: {last}",
        ),
        Row.of("grains with a lost or duplicated update", len(load.wrong_grains), "", Target(at_most=0)),
        Row.of("failed calls", load.failed_calls, "", Target(at_most=0), note=f"of {len(latencies_s):,}"),
        Row.of("calls", achieved_per_s, "/s", Target(at_least=0.95 * calls_per_s)),
        Row.of(
            "longest call", 1e3 * latencies_s[-1], "ms", Target(),
            note=f"99th percentile {1e3 * latencies_s[len(latencies_s) * 99 // 100]:.0f} ms",
        ),
    ]  # fmt: skip


async def _sample_counts(client: Cluster, names: Sequence[str], duration_s: float) -> list[tuple[float, list[int]]]:
    """About once a second, the seconds since this call and the number of grains on each member."""
    samples: list[tuple[float, list[int]]] = []
    started_at = time.monotonic()
    while not samples or samples[-1][0] < duration_s:
        counts = [await client.request("census", census_kind(name), "count", SETUP_TIMEOUT_S) for name in names]
        samples.append((time.monotonic() - started_at, counts))
        await asyncio.sleep(1.0)
    return samples


def _imbalance_percent(counts: Sequence[int]) -> float:
    mean = fmean(counts)
    return 100 * max(abs(count - mean) for count in counts) / mean


def _even_after_s(samples: Sequence[tuple[float, Sequence[int]]]) -> float:
    """The time of the first sample from which all are even. Infinite if the last one is not."""
    even = itertools.takewhile(lambda sample: _imbalance_percent(sample[1]) <= EVEN_PERCENT, reversed(samples))
    return min((at_s for at_s, _ in even), default=math.inf)


def main() -> int:
    """The command line, for one size. Returns 1 if a target is missed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.membership.scale_out")
    parser.add_argument("--grains", type=int, default=GRAINS_PER_MEMBER, help="per member; default: %(default)s")
    parser.add_argument("--rate", type=float, default=CALLS_PER_S, help="calls per second; default: %(default)s")
    parser.add_argument(
        "--duration", type=float, default=DURATION_S, help="seconds after the join; default: %(default)s"
    )
    options = parser.parse_args()
    if not (options.grains > 0 and options.rate > 0 and options.duration > 0):
        parser.error("--grains, --rate and --duration must be more than 0")
    results = uvloop.run(measure(options.grains, options.rate, options.duration))
    print_table(Console(width=120, highlight=False), "Scale-out", results, None)
    return 0 if all(row.met for row in results) else 1


if __name__ == "__main__":
    sys.exit(main())
