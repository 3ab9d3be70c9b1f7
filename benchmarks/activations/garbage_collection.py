"""Garbage collection: the collector's share of a member's CPU time, with 64 and with 5,000 callers.

The callers run transactions on 50,000 typed grains with one `State`, on Redis. They are in the process of the member,
which is embedded and so freezes nothing. The run is long enough to include full collections.
"""

import asyncio
import gc
import itertools
import math
import time
from typing import Final

from benchmarks.fixtures.counter import SavingCounter
from benchmarks.harness.catalog import Effort
from benchmarks.harness.own_process import figures_of, say_figures
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = 50_000
DURATION_S: Final = 30.0
TIMEOUT_S: Final = 60.0

TARGETS: Final = {64: Target(at_most=3.0), 5_000: Target(at_most=20.0)}
"""By the number of callers."""


async def rows(effort: Effort) -> list[Row]:
    """The share for each number of callers. The size is fixed, because the share depends on it."""
    results = []
    for callers, target in TARGETS.items():
        found = await figures_of(__name__, callers, timeout_s=10 * DURATION_S)
        note = f"CPU per transaction {found['cpu_us']:.0f} µs; longest collection {found['longest_ms']:.0f} ms"
        results.append(Row.of(f"{callers:,} callers", found["percent"], "%", target, note=note))
    return results


async def _measure(callers: int) -> dict[str, float]:
    marks: list[float] = []  # the CPU time at the start and at the end of each collection
    numbers = itertools.count()
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("bench", kinds=[SavingCounter], redis=redis.url) as cluster,
    ):

        async def call(count: float, until: float) -> None:
            while time.monotonic() < until and (number := next(numbers)) < count:
                await cluster.grain(SavingCounter, f"user-{number % GRAINS}", timeout=TIMEOUT_S).increment()

        await asyncio.gather(*(call(GRAINS, math.inf) for _ in range(500)))
        gc.callbacks.append(lambda phase, info: marks.append(time.thread_time()))
        first, started_s, deadline = next(numbers), time.process_time(), time.monotonic() + DURATION_S
        await asyncio.gather(*(call(math.inf, deadline) for _ in range(callers)))
        used_s = time.process_time() - started_s
        gc.callbacks.pop()
    durations = [end - start for start, end in zip(marks[::2], marks[1::2], strict=True)]
    return {
        "percent": 100 * sum(durations) / used_s,
        "cpu_us": 1e6 * used_s / (next(numbers) - first),
        "longest_ms": 1e3 * max(durations, default=0.0),
    }


if __name__ == "__main__":
    say_figures(_measure)
