"""Tenants: the delay of a small tenant's jobs while another tenant has a backlog.

Each job waits for 20 ms, like a webhook, and each system runs 8 at a time. A large tenant stores 400 jobs. When those
start, a small tenant sends 20 jobs in about half a second. The first table has their median delay. The backlog's rate
shows what fairness costs: 8 slots allow 400 jobs per second. Callers and jobs are in different processes, and nothing
uses fsync. Each system acknowledges a job after it has run.

With *tenants not named*, Celery and DBOS have one queue, whose delay grows with the backlog. In dbgrains each tenant is
a grain that sends its jobs, and senders take turns without an option. With *tenants named*:

- dbgrains has `outbox.options(group=tenant)`.
- Celery has a Redis queue for each tenant, which its worker must be told about, and prefetches no jobs.
- DBOS has a partitioned queue. In both cases its worker polls every 5 ms, instead of every second.

No system has a priority or a reserved slot for the small tenant, because any tenant may be the next with a backlog.
"""

import asyncio
import importlib
import importlib.util
from contextlib import AsyncExitStack
from functools import partial

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target, report_skipped
from benchmarks.harness.runner import Case, interleave
from benchmarks.jobs.tenants import grains
from benchmarks.jobs.tenants.load import BACKLOG, Send, run_round
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis


async def rows(effort: Effort) -> list[Row]:
    """The small tenant's delay, and the rate of the backlog."""
    async with AsyncExitStack() as stack:
        systems = await _start_systems(stack, effort)
        cases = {
            f"{scenario}: {system}": partial(run_round, partial(send, is_named))
            for scenario, is_named in {"tenants not named": False, "tenants named": True}.items()
            for system, send in systems.items()
        }
        for run in cases.values():
            await run(grains.ENDPOINTS)  # a short warm-up, because a full one would take DBOS long
        backlog = effort.operations(BACKLOG)
        measured = [Case(name, partial(run, backlog)) for name, run in cases.items()]
        results = await interleave(measured, rounds=effort.rounds, warm_up=False)
    return [
        Row.of(
            name,
            result.latency_ms(0.5),
            "ms",
            Target(),
            extras={
                "The longest delay": Extra(result.latency_ms(1.0), "ms"),
                "The rate of the backlog": Extra(result.rate, "/s"),
            },
        )
        for name, result in results.items()
    ]


async def _start_systems(stack: AsyncExitStack, effort: Effort) -> dict[str, Send]:
    urls = {"Redis": (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url}
    if binaries() is None:
        report_skipped("PostgreSQL", "it is not installed")
    else:
        server = PostgresServer(settings=["max_connections=100"])
        urls["PostgreSQL"] = (await asyncio.to_thread(stack.enter_context, server)).dsn
    systems: dict[str, Send] = {}
    for peer, database in {"Celery": "Redis", "DBOS": "PostgreSQL"}.items():  # first, because imports block the loop
        if effort.peers and database in urls and importlib.util.find_spec(peer.lower()):
            module = importlib.import_module(f"{__name__}.{peer.lower()}")
            systems[peer] = await stack.enter_async_context(module.start(urls[database]))
    own = {f"dbgrains on {name}": await stack.enter_async_context(grains.start(url)) for name, url in urls.items()}
    return own | systems
