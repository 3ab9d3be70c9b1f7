"""Cheap jobs: empty jobs per second on Redis and on PostgreSQL, which shows the cost of pacing a backlog.

In each round, 200 callers enqueue 10,000 jobs for 1,000 grains on one member. The time runs from the first job enqueued
to the last one completed. The databases run without fsync.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Final

from benchmarks.fixtures.seeding import STORES, a_database, installed_stores
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Sample, callers, interleave, measured
from benchmarks.jobs.outbox import CALLERS, GRAINS, TIMEOUT_S, Worker
from dbgrains import Cluster, ClusterConfig

CLUSTER: Final = "jobs"
JOBS: Final = 10_000


async def rows(effort: Effort) -> list[Row]:
    """Completed jobs per second, in each store."""
    found: list[Row] = []
    config = ClusterConfig(request_timeout_s=TIMEOUT_S)
    for store in installed_stores():
        async with (
            a_database(store, CLUSTER) as database,
            Cluster(CLUSTER, kinds=[Worker], config=config, **database.options) as cluster,
        ):
            case = Case(STORES[store], partial(_round, cluster, effort.operations(JOBS)))
            [result] = (await interleave([case], rounds=effort.rounds)).values()
        found.append(Row.of(result.name, result.rate, "/s", Target(), note=f"{result.cpu_us:.0f} µs CPU per job"))
    return found


async def _round(cluster: Cluster, jobs: int) -> Sample:
    workers = [cluster.grain(Worker, str(number)) for number in range(GRAINS)]

    async def enqueue(numbers: Iterator[int]) -> None:
        for number in numbers:
            await cluster.outbox.call(workers[number % GRAINS].work, number)

    async def complete_all() -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await callers(CALLERS, jobs, enqueue)
            while Worker.done < jobs:
                await asyncio.sleep(0.005)

    Worker.done = 0
    return await measured(complete_all(), jobs)
