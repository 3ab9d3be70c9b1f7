"""Memory: resident memory per idle grain.

The grain is a typed counter with one `State`, on Redis, after one transaction. The baseline is a plain object with the
same value, and its ID, in a dict.
"""

import asyncio
import gc
import sys
from typing import Final

import psutil
import uvloop

from benchmarks.fixtures.counter import QuickCounter, SavingCounter
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster
from dbgrains.testing.member_process import MemberProcess, announce
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = 100_000
WAVE: Final = 1000


async def rows(effort: Effort) -> list[Row]:
    """Bytes per grain."""
    grains = max(10_000, effort.operations(GRAINS))
    ours, bare = await _in_a_process("grains", grains), await _in_a_process("objects", grains)
    return [
        Row.of(
            f"per grain, with {grains:,} grains",
            ours,
            "B",
            Target(at_most=1_600),
            floor=bare,
        )
    ]


async def _in_a_process(what: str, count: int) -> float:
    async with await MemberProcess.start(
        "benchmarks.activations.memory", what, str(count), ready_timeout_s=300
    ) as process:
        return float(process.announcement["bytes_each"])


async def _grains(count: int) -> float:
    """Bytes per grain that was called once."""
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("bench", kinds=[SavingCounter], redis=redis.url) as cluster,
    ):

        async def call_wave(start: int) -> None:
            wave = range(start, start + WAVE)
            await asyncio.gather(*(cluster.grain(SavingCounter, f"user-{number}").increment() for number in wave))

        await call_wave(-WAVE)  # creates what all grains share, and the memory for calls in flight
        before = _resident()
        for start in range(0, count, WAVE):
            await call_wave(start)
        return (_resident() - before) / count


async def _objects(count: int) -> float:
    """Bytes per bare object."""
    before = _resident()
    made = {f"user-{number}": QuickCounter() for number in range(count)}
    size = (_resident() - before) / count
    assert len(made) == count
    return size


def _resident() -> int:
    gc.collect()
    return int(psutil.Process().memory_info().rss)


if __name__ == "__main__":
    import logging

    import structlog

    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    measure = {"grains": _grains, "objects": _objects}[sys.argv[1]]
    announce(bytes_each=uvloop.run(measure(int(sys.argv[2]))))
