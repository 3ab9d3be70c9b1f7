"""Jobs and outbox: throughput of background jobs and of transfers between grains.

In each round, 200 callers enqueue a burst of 2,000 empty jobs for 1,000 grains, with Redis and without fsync. One
process is both their caller and their member, so no job crosses a process. Completion includes the enqueueing. A
transfer is two transactions, linked by an outbox call. *Redis commands alone* sends the minimal commands in batches,
and runs nothing.

Celery has Redis as the broker, and no result backend. Unlike those of dbgrains, its jobs always cross from a producer's
process to a worker's. Each producer holds its connection. Two `solo` workers prefetch 128 jobs each, without gossip or
heartbeats. More processes complete no more jobs on two cores. Celery acknowledges a job before it runs, and dbgrains
after it has succeeded.

Empty jobs show only the overhead, and a rate is not a [delay](#delays): **at the same load, Celery starts a job
sooner.**
"""

import asyncio
import importlib
import importlib.util
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from benchmarks.fixtures.redis_baselines import BareReminders
from benchmarks.harness.catalog import Effort
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target, ratio_text
from benchmarks.harness.runner import Case, Sample, callers, interleave
from dbgrains import Cluster, ClusterConfig, Grain, State
from dbgrains.jobs.queue.rules import Plan
from dbgrains.testing.redis_server import EmbeddedRedis

CALLS: Final = 2_000
GRAINS: Final = 1_000
CALLERS: Final = 200
TIMEOUT_S: Final = 300.0


class Worker(Grain, transactional=False):
    """Runs empty jobs without a transaction, as Celery does."""

    done = 0
    """Jobs and payments that have arrived at all workers."""
    balance = State(int, default=0)

    async def work(self, number: int) -> None:
        """Do a job."""
        Worker.done += 1


class Payer(Worker, transactional=True):
    async def pay(self, other: Payer, cents: int) -> None:
        """Send money."""
        self.balance.value -= cents
        await self.outbox.call(other.take, cents)

    async def take(self, cents: int) -> None:
        """Get money."""
        self.balance.value += cents
        Worker.done += 1


@dataclass
class JobQueue:
    """A way to enqueue a number of jobs, and to wait until that many have completed."""

    enqueue: Callable[[int], Awaitable[object]]
    drain: Callable[[int], Awaitable[object]]
    enqueue_rates: list[float] = field(default_factory=list)
    """Jobs enqueued per second in each round, starting with the warm-up."""

    async def run(self, count: int) -> Sample:
        """Run one round, from the first job enqueued to the last one completed."""
        started = time.perf_counter()
        async with asyncio.timeout(TIMEOUT_S):
            await self.enqueue(count)
            self.enqueue_rates.append(count / (time.perf_counter() - started))
            await self.drain(count)
        return Sample(count, time.perf_counter() - started)


async def rows(effort: Effort) -> list[Row]:
    """Jobs enqueued and completed per second."""
    async with AsyncExitStack() as stack:
        queues: dict[str, JobQueue] = {}
        if effort.peers and importlib.util.find_spec("celery"):  # before the member starts: imports block the loop
            queues |= await stack.enter_async_context(importlib.import_module("benchmarks.jobs.celery_jobs").start())
        queues |= await stack.enter_async_context(_own_queues())
        count = max(CALLS, effort.operations(CALLS))  # a smaller burst would mostly measure the delay until jobs start
        cases = [Case(name, partial(queue.run, count)) for name, queue in queues.items()]
        results = await interleave(cases, rounds=effort.rounds)
    return [
        *_compare("jobs enqueued", {name: Figure(queue.enqueue_rates[1:]) for name, queue in queues.items()}),
        *_compare("jobs completed", {name: result.rate for name, result in results.items()}),
        Row.of("transfers completed: dbgrains on Redis", results["transfers"].rate, "/s", Target()),
    ]


def _compare(title: str, rates: Mapping[str, Figure]) -> Iterator[Row]:
    celery = {name: rate for name, rate in rates.items() if name.startswith("Celery")}
    note = f"÷ Celery: {ratio_text(rates['jobs'].ratio_to(max(celery.values())))}" if celery else ""
    yield Row.of(f"{title}: dbgrains on Redis", rates["jobs"], "/s", Target(), floor=rates["floor"], note=note)
    for name, rate in celery.items():
        yield Row.of(f"{title}: {name}", rate, "/s", Target(), floor=rates["floor"])
    yield Row.of(f"{title}: Redis commands alone", rates["floor"], "/s", Target())


@asynccontextmanager
async def _own_queues() -> AsyncIterator[dict[str, JobQueue]]:
    config = ClusterConfig(request_timeout_s=TIMEOUT_S)
    async with (
        EmbeddedRedis(skip_quarantine=True) as server,
        Cluster("outbox", kinds=[Worker, Payer], redis=server.url, config=config) as cluster,
    ):
        bare = BareReminders(server.url)
        workers = [cluster.grain(Worker, str(number)) for number in range(GRAINS)]
        payers = [cluster.grain(Payer, str(number)) for number in range(GRAINS)]

        async def store_bare(count: int) -> None:
            await bare.set([str(number) for number in range(count)], 1, Plan("work").as_text())

        async def store(numbers: Iterator[int]) -> None:
            for number in numbers:
                await cluster.outbox.call(workers[number % GRAINS].work, number)

        async def pay(numbers: Iterator[int]) -> None:
            for number in numbers:
                await payers[number % GRAINS].pay(payers[(number + 7) % GRAINS], 5)

        yield {
            "floor": JobQueue(store_bare, lambda _: bare.call(2)),
            "jobs": JobQueue(partial(callers, CALLERS, caller=store), _drain),
            "transfers": JobQueue(partial(callers, CALLERS, caller=pay), _drain),
        }
        await bare.close()


async def _drain(count: int) -> None:
    while Worker.done < count:
        await asyncio.sleep(0.01)
    Worker.done = 0
