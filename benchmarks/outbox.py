"""Jobs and outbox: throughput of background jobs and of transfers between grains.

200 callers enqueue empty jobs for 1,000 grains on one member, in a single round. A transfer is two transactions, linked
by an outbox call. The baseline sends the minimal Redis commands and runs nothing. Celery has Redis as the broker, no
result backend, one synchronous producer and one `solo` worker that prefetches 128 jobs.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

from benchmarks.questions import Effort
from benchmarks.redis_floor import BareReminders
from benchmarks.report import Row, Target
from benchmarks.runner import callers
from dbgrains import Cluster, ClusterConfig, Grain, State, transaction
from dbgrains.reminders.rules import Plan
from dbgrains.testing.redis_server import EmbeddedRedis

CALLS: Final = 10_000
GRAINS: Final = 1_000
CALLERS: Final = 200
TIMEOUT_S: Final = 300.0


class Worker(Grain):
    """Does jobs, and has money."""

    done = 0
    """Jobs and payments that have arrived at all workers."""
    balance = State(int, default=0)

    async def work(self, number: int) -> None:
        """Do a job."""
        Worker.done += 1

    async def pay(self, other: Worker, cents: int) -> None:
        """Send money."""
        async with transaction(self):
            self.balance.value -= cents
            await self.outbox.call(other.take, cents)

    @transaction
    async def take(self, cents: int) -> None:
        """Get money."""
        self.balance.value += cents
        Worker.done += 1


async def rows(effort: Effort) -> list[Row]:
    """Calls stored and made per second."""
    count = effort.operations(CALLS)
    config = ClusterConfig(request_timeout_s=TIMEOUT_S)
    async with (
        EmbeddedRedis(skip_quarantine=True) as server,
        Cluster("outbox", kinds=[Worker], redis=server.url, config=config) as cluster,
    ):
        bare = BareReminders(server.url)
        began = time.perf_counter()
        await bare.set([str(number) for number in range(count)], 1, Plan("work").as_text())
        middle = time.perf_counter()
        await bare.call(2)
        floor_set, floor_called = count / (middle - began), count / (time.perf_counter() - middle)
        await bare.close()
        workers = [cluster.grain(Worker, str(number)) for number in range(GRAINS)]
        await asyncio.gather(*(worker.work(0) for worker in workers))

        async def store(numbers: Iterator[int]) -> None:
            for number in numbers:
                await cluster.outbox.call(workers[number % GRAINS].work, number)

        async def pay(numbers: Iterator[int]) -> None:
            for number in numbers:
                await workers[number % GRAINS].pay(workers[(number + 7) % GRAINS], 5)

        stored_per_s, made_per_s = await _measure(count, store)
        _, paid_per_s = await _measure(count, pay)
    has_celery = effort.peers and importlib.util.find_spec("celery") is not None
    return [
        Row.of(f"{count:,} jobs: enqueued", stored_per_s, "/s", Target(), floor=floor_set),
        Row.of(f"{count:,} jobs: completed", made_per_s, "/s", Target(), floor=floor_called),
        Row.of(f"{count:,} transfers: completed", paid_per_s, "/s", Target()),
        *(await importlib.import_module("benchmarks.celery_jobs").rows(count) if has_celery else ()),
    ]


async def _measure(count: int, caller: Callable[[Iterator[int]], Coroutine[Any, Any, None]]) -> tuple[float, float]:
    """Calls stored per second, and made per second from the first one stored to the last one made."""
    Worker.done, began = 0, time.perf_counter()
    await callers(CALLERS, count, caller)
    stored_s = time.perf_counter() - began
    async with asyncio.timeout(TIMEOUT_S):
        while Worker.done < count:
            await asyncio.sleep(0.01)
    return count / stored_s, count / (time.perf_counter() - began)
