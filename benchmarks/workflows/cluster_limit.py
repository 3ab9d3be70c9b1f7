"""Cluster limit: the grants per second of one `workflow.limit`, on Redis and PostgreSQL.

Each round starts its runs, which enter the limit, execute one empty step, and end. One member does all of this work,
and neither database uses fsync. The first row of each database includes the starts. For the second, all runs already
wait behind 20 holders when the measurement begins. Vary `--scale` to see whether a longer queue makes a grant slower.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target, quantity
from benchmarks.harness.runner import Case, Sample, interleave, measured
from dbgrains import Cluster, Grain, workflow
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.model.identity import LIMIT_KIND
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.workflows.cluster_limit.grain import LimitGrain

RUNS: Final = 1000
SLOTS: Final = 20
CALLERS: Final = 32
POLL_S: Final = 0.01


class Carrier(Grain):
    @workflow
    async def send(self) -> None:
        async with workflow.limit("carrier", concurrency=SLOTS):
            await workflow.step("ship", _ship)

    @workflow
    async def occupy(self) -> None:
        async with workflow.limit("carrier", concurrency=SLOTS):
            await workflow.step("ship", _ship)
            await workflow.wait("leave")


class _Shipped:
    count = 0


async def _ship() -> None:
    _Shipped.count += 1


async def rows(effort: Effort) -> list[Row]:
    """Grants per second on each database."""
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        found = await _rows_of("Redis", Cluster("limit", kinds=[Carrier], redis=redis.url), effort)
    if binaries() is not None:
        with PostgresServer() as postgres:
            found += await _rows_of("PostgreSQL", Cluster("limit", kinds=[Carrier], postgres=postgres.dsn), effort)
    return found


async def _rows_of(database: str, cluster: Cluster, effort: Effort) -> list[Row]:
    runs = effort.operations(RUNS)
    async with cluster:
        carrier = cluster.grain(Carrier, "one", timeout=60)
        cases = [
            Case(f"{database}, with the starts", partial(_new_runs, carrier, runs)),
            Case(f"{database}, a queue of {runs:,}", partial(_queued_runs, cluster, carrier, runs)),
        ]
        results = await interleave(cases, rounds=effort.rounds)
    return [
        Row.of(one.name, one.rate, "/s", Target(), note=f"{quantity(one.cpu_us, 'µs')} CPU per run")
        for one in results.values()
    ]


async def _new_runs(carrier: Carrier, runs: int) -> Sample:
    async def run_all() -> None:
        await _start(carrier, runs)
        await _until(lambda: _Shipped.count >= runs)

    _Shipped.count = 0
    return await measured(run_all(), runs)


async def _queued_runs(cluster: Cluster, carrier: Carrier, runs: int) -> Sample:
    async def drain() -> None:
        await asyncio.gather(*(holder.signal("leave") for holder in holders))
        await _until(lambda: _Shipped.count >= SLOTS + runs)

    _Shipped.count = 0
    holders = [await carrier.occupy.start() for _ in range(SLOTS)]
    await _until(lambda: _Shipped.count >= SLOTS)
    await _start(carrier, runs)
    limit = grain_in(cluster._hosted[LIMIT_KIND].active["carrier"])
    assert isinstance(limit, LimitGrain)
    while await limit.waiting.count() < runs:
        await asyncio.sleep(0.2)
    return await measured(drain(), runs)


async def _start(carrier: Carrier, runs: int) -> None:
    async def start_some() -> None:
        for _ in numbers:
            await carrier.send.start()

    numbers = iter(range(runs))
    await asyncio.gather(*(start_some() for _ in range(CALLERS)))


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(POLL_S)
