"""Idle members: the CPU usage of a member without calls, in clusters of 3 and of 30.

Each member is a process with default settings and Redis. The result is the mean of all members, as a share of one core.
"""

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from typing import Final

import psutil

from benchmarks.fixtures.counter import SavingCounter
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster, run
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis

PERCENT_TARGETS: Final = {3: 1.0, 30: 2.0}
"""By the number of members."""

SETTLE_S: Final = 6.0
"""Time for every member to connect to every other."""

MEASURE_S: Final = 10.0


async def rows(effort: Effort) -> list[Row]:
    """CPU usage per member as the cluster grows. A quick run stops at the first size."""
    found: list[Row] = []
    members: list[psutil.Process] = []
    async with EmbeddedRedis(skip_quarantine=True) as redis, AsyncExitStack() as stack:
        for size, target in PERCENT_TARGETS.items():
            while len(members) < size:
                process = await stack.enter_async_context(await MemberProcess.start(__name__, redis.url))
                stack.callback(process.kill)  # 30 graceful shutdowns would take longer than the measurement
                members.append(psutil.Process(process.pid))
            await asyncio.sleep(SETTLE_S)
            started, before_s = time.monotonic(), _cpu_s(members)
            await asyncio.sleep(MEASURE_S)
            percent = 100 * (_cpu_s(members) - before_s) / (time.monotonic() - started) / size
            found.append(Row.of(f"{size} members", percent, "%", Target(at_most=target)))
            if effort.scale < 1:
                break
    return found


def _cpu_s(processes: list[psutil.Process]) -> float:
    return sum(times.user + times.system for times in map(psutil.Process.cpu_times, processes))


async def _until_parent_exits(_: Cluster) -> None:
    announce()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(Cluster("idle", kinds=[SavingCounter], redis=sys.argv[1]), until=_until_parent_exits))
