"""Measures how late jobs start during a deployment. Its grain also runs on the previous release."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Awaitable

from dbgrains import Cluster, Grain, State, readonly

GRAINS = 32
"""Enough to use most queues."""

INTERVAL_S = 0.05
CATCH_UP_S = 120.0


class Stopwatch(Grain, transactional=True):
    count = State(int, default=0)
    longest_s = State(float, default=0.0)

    async def stop_at(self, stored_at: float) -> None:
        self.count.value += 1
        self.longest_s.value = max(self.longest_s.value, time.time() - stored_at)

    @readonly
    async def reading(self) -> tuple[int, float]:
        return self.count.value, self.longest_s.value


async def longest_job_delay_s(cluster: Cluster, name: str, deployment: Awaitable[None]) -> float:
    """Store jobs throughout `deployment`, which `name` identifies, and check that each is applied exactly once."""
    stored, deploying = Counter[str](), asyncio.ensure_future(deployment)
    try:
        for number in itertools.count():
            identity = f"{name}-{number % GRAINS}"
            await cluster.outbox.call(cluster.grain(Stopwatch, identity).stop_at, time.time())
            stored[identity] += 1
            await asyncio.wait((deploying,), timeout=INTERVAL_S)
            if deploying.done():
                break
        await deploying
    finally:
        deploying.cancel()
    async with asyncio.timeout(CATCH_UP_S):
        return max([await _longest_s(cluster.grain(Stopwatch, one), count) for one, count in stored.items()])


async def _longest_s(stopwatch: Stopwatch, stored: int) -> float:
    while (reading := await stopwatch.reading())[0] < stored:
        await asyncio.sleep(INTERVAL_S)
    count, longest_s = reading
    assert count == stored, f"{stored} jobs were applied {count} times"
    return longest_s
