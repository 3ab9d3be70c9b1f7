"""Delays: the time from a call to the start of its job, and to the reader of its message.

Each call saves a counter in one of 64 grains, without fsync. In the same transaction, it stores a job for another
grain, or a message for a subscribed function with `outbox.publish`. The last three rows are the other feeds of [Live
updates](../guides/live-updates.md#choosing-a-feed), which also follow a save. With two members, the calls start on one,
and the jobs and readers run on the other. Both host queues and topics. The first table has the median.

*Idle* sends one call every 10 ms on average. The other loads send calls at random times, whatever becomes of them:
500 per second for every system, or at *half load*, half the rate that 64 callers reach with that system. A member is
then more than half busy, because it reads and writes in smaller batches than at full load.

Celery is configured as in `outbox`, with one producer and one worker. Redis pub/sub is `PUBLISH` with redis-py, which
stores nothing. Both have their receiver in a second process, and neither saves any state.
"""

import asyncio
import importlib
import importlib.util
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Extra, Row, Target, report_skipped
from benchmarks.harness.runner import Case, Result, interleave
from benchmarks.jobs.delays import grains, redis_pubsub
from benchmarks.jobs.delays.load import IDLE_GRAINS, Route, capacity_of, idle, loaded
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis

IDLE_CALLS: Final = 100
LOAD_S: Final = 1.0
CAPACITY_S: Final = 1.0

IDLE: Final = "idle"
FIXED_RATE: Final = 500
SAME_LOAD: Final = f"{FIXED_RATE} calls/s"
HALF_LOAD: Final = "half load"
LOADS: Final = (IDLE, SAME_LOAD, HALF_LOAD)
BASELINES: Final = {grains.JOB: "Celery", grains.MESSAGE: "Redis pub/sub"}
"""The feeds that are also measured under load, each with the system that it is compared with."""

Key = tuple[str, int, str]
"""A feed, the number of members, and a system."""


async def rows(effort: Effort) -> list[Row]:
    """The median and p99 of each route, idle and under load."""
    async with AsyncExitStack() as stack:
        routes = await _start_routes(stack, effort)
        cases: dict[tuple[Key, str], Case] = {}
        for key, route in routes.items():
            calls = max(10, int(IDLE_CALLS * effort.scale))
            cases[key, IDLE] = Case(f"{key} {IDLE}", partial(idle, route, calls))
            if key[0] in BASELINES:
                capacity = await capacity_of(route, CAPACITY_S * effort.scale)
                for load, rate in {SAME_LOAD: FIXED_RATE, HALF_LOAD: capacity / 2}.items():
                    calls = max(10, int(rate * LOAD_S * effort.scale))
                    cases[key, load] = Case(f"{key} {load}", partial(loaded, route, calls, rate))
            else:
                await idle(route, IDLE_GRAINS)  # the warm-up, which the others get from `capacity_of`
        results = await interleave(list(cases.values()), rounds=effort.rounds, warm_up=False)
    return list(_rows({key: results[case.name] for key, case in cases.items()}))


async def _start_routes(stack: AsyncExitStack, effort: Effort) -> dict[Key, Route]:
    peers: dict[Key, Route] = {}
    if effort.peers and importlib.util.find_spec("celery"):  # before the members start: imports block the loop
        celery_route = importlib.import_module("benchmarks.jobs.celery_jobs").delay_route()
        peers[grains.JOB, 2, BASELINES[grains.JOB]] = await stack.enter_async_context(celery_route)
    redis = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
    peers[grains.MESSAGE, 2, BASELINES[grains.MESSAGE]] = await stack.enter_async_context(redis_pubsub.start(redis.url))
    urls = {"Redis": redis.url}
    if binaries() is None:
        report_skipped("PostgreSQL", "it is not installed")
    else:
        server = PostgresServer(settings=["max_connections=100"])
        urls["PostgreSQL"] = (await asyncio.to_thread(stack.enter_context, server)).dsn
    routes: dict[Key, Route] = {}
    for database, url in urls.items():
        for members in (1, 2):
            feeds = await stack.enter_async_context(grains.start(url, members))
            routes |= {(feed, members, f"dbgrains on {database}"): route for feed, route in feeds.items()}
    return routes | peers


def _rows(results: Mapping[tuple[Key, str], Result]) -> Iterator[Row]:
    def order(case: tuple[Key, str]) -> tuple[int, int, int]:
        (feed, members, _), load = case
        return grains.FEEDS.index(feed), members, LOADS.index(load)

    for case in sorted(results, key=order):
        (feed, members, system), load = case
        result = results[case]
        baseline = results.get(((feed, members, BASELINES.get(feed, "")), load), result)
        extras = {"The 99th percentile": Extra(result.latency_ms(0.99), "ms")}
        if load == HALF_LOAD:
            extras["The calls at half load"] = Extra(result.rate, "/s")
        yield Row.of(
            f"{feed}, {members} member{'s' if members > 1 else ''}, {load}: {system}",
            result.latency_ms(0.5),
            "ms",
            Target(at_most=10) if load == IDLE and system.startswith("dbgrains") else Target(),
            floor=None if baseline is result else baseline.latency_ms(0.5),
            extras=extras,
        )
