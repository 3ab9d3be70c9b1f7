"""Large member: throughput, memory and idle CPU with a million grains on one member.

Every grain is activated and called a second time. Then the member idles, and shuts down. The baseline is the same run
with 20,000 grains.
"""

from __future__ import annotations

import asyncio
import gc
import time
from typing import Final

import psutil

from benchmarks.fixtures.counter import QUICK, Increment
from benchmarks.fixtures.member import cluster_of
from benchmarks.harness.catalog import Effort
from benchmarks.harness.own_process import figures_of, say_figures
from benchmarks.harness.report import Row, Target
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = 1_000_000

USUAL: Final = 20_000

AT_ONCE: Final = 10_000
"""Calls of one `gather`: to begin a million takes longer than a lease."""

TIMEOUT_S: Final = 900.0

IDLE_S: Final = 20.0


async def rows(effort: Effort) -> list[Row]:
    """First calls, later calls, memory, CPU time while idle, and the time to leave."""
    grains = max(2 * USUAL, effort.operations(GRAINS))
    many, few = await _measured(grains), await _measured(USUAL)
    grown = Target(ratio_at_least=0.5)
    return [
        Row.of(f"first calls to {grains:,} grains", many["first"], "/s", grown, floor=few["first"]),
        Row.of(f"later calls to {grains:,} grains", many["later"], "/s", grown, floor=few["later"]),
        Row.of(f"deactivations at shutdown, {grains:,} grains", many["end"], "/s", grown, floor=few["end"]),
        Row.of(
            f"memory per grain, {grains:,} grains", many["bytes"], "B", Target(ratio_at_most=1.5), floor=few["bytes"]
        ),
        Row.of(
            f"CPU with {grains:,} idle grains",
            many["idle"],
            "%",
            Target(at_most=5.0),
            floor=few["idle"],
        ),
    ]


async def _measured(count: int) -> dict[str, float]:
    return await figures_of("benchmarks.activations.large_member", count, timeout_s=2 * TIMEOUT_S)


async def _measure(grains: int) -> dict[str, float]:
    async with EmbeddedRedis() as redis:
        member = cluster_of(redis.url, "bench", "benchmark", crowd=True)
        await member.start_member()

        async def call_all() -> float:
            began = time.perf_counter()
            for start in range(0, grains, AT_ONCE):
                numbers = range(start, min(start + AT_ONCE, grains))
                await asyncio.gather(*(member.request(f"user-{n}", QUICK, Increment(), TIMEOUT_S) for n in numbers))
            return grains / (time.perf_counter() - began)

        await member.request("user-0", QUICK, Increment(), TIMEOUT_S)
        gc.collect()
        before = psutil.Process().memory_info().rss
        first, later = await call_all(), await call_all()
        gc.collect()
        size = (psutil.Process().memory_info().rss - before) / grains
        used = time.process_time()
        await asyncio.sleep(IDLE_S)
        idle = 100 * (time.process_time() - used) / IDLE_S
        began = time.perf_counter()
        await member.shutdown()
        return {
            "first": first,
            "later": later,
            "bytes": size,
            "idle": idle,
            "end": grains / (time.perf_counter() - began),
        }


if __name__ == "__main__":
    say_figures(_measure)
