"""Durable HTTP calls: requests per second that are acknowledged only after fsync.

wrk sends requests that each increment one of 1,000 counters. Each application is one Python process on uvloop; Restate
adds its server. The baseline is a FastAPI route with one asyncpg upsert. Restate and DBOS also record each invocation
so that they can resume it, which a grain call does not. The run fails unless the stored counters add up to the number
of responses.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import shutil
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.durable_http.service import COUNTERS, Databases, Service, Start
from benchmarks.durable_http.wrk import Load
from benchmarks.questions import Effort
from benchmarks.report import Row, Target, report_skipped
from benchmarks.runner import Case, Result, interleave
from dbgrains.testing import postgres_server
from dbgrains.testing.redis_server import EmbeddedRedis

CONNECTIONS: Final = (1, 64)
ROUND_S: Final = 2.0

ON_REDIS: Final = "dbgrains gateway, Redis"
ON_POSTGRES: Final = "dbgrains gateway, PostgreSQL"
FLOOR: Final = "FastAPI with asyncpg"
RESTATE: Final = "Restate virtual object"
DBOS: Final = "DBOS workflow"

RATIO_TARGETS: Final = {(ON_REDIS, 1): 0.9, (ON_POSTGRES, 1): 0.9, (ON_REDIS, 64): 1.5, (ON_POSTGRES, 64): 1.3}


async def rows(effort: Effort) -> list[Row]:
    """Acknowledged requests per second of each system, at each number of connections."""
    if shutil.which("wrk") is None or postgres_server.binaries() is None:
        report_skipped("durable_http", "it needs wrk and PostgreSQL: apt-get install wrk postgresql")
        return []
    async with AsyncExitStack() as stack:
        # The databases are in the temporary directory, so TMPDIR must be on a real disk.
        redis = EmbeddedRedis(persistent=True, options={"appendfsync": "always"}, skip_quarantine=True)
        postgres = postgres_server.PostgresServer(settings=("fsync=on", "max_connections=200", "shared_buffers=128MB"))
        databases = Databases((await stack.enter_async_context(redis)).url, stack.enter_context(postgres).dsn)
        services: dict[str, Service] = {}
        for name, start in _systems(peers=effort.peers).items():
            services[name] = await stack.enter_async_context(start(databases))
        loads = {name: Load(service) for name, service in services.items()}
        if effort.scale >= 1:
            for load in loads.values():  # create every counter before the first round
                await load.run(max(CONNECTIONS), seconds=60.0, requests_max=COUNTERS)
        cases = [
            Case(f"{name}, {connections}", partial(load.run, connections, seconds=ROUND_S * effort.scale))
            for connections in CONNECTIONS
            for name, load in loads.items()
        ]
        results = await interleave(cases, rounds=effort.rounds)
        totals = await asyncio.gather(*(service.stored_total() for service in services.values()))
    for (name, load), total in zip(loads.items(), totals, strict=True):
        if total != load.acknowledged:
            raise RuntimeError(f"{name}: acknowledged {load.acknowledged} requests, but its counters add up to {total}")
    return [_row(results, name, connections) for connections in CONNECTIONS for name in loads]


def _systems(*, peers: bool) -> dict[str, Start]:
    """The systems that can run here. Reports the others as skipped."""
    from benchmarks.durable_http import gateway, upsert

    systems: dict[str, Start] = {ON_REDIS: gateway.on_redis, ON_POSTGRES: gateway.on_postgres, FLOOR: upsert.start}
    if not peers:
        return systems
    if all(map(importlib.util.find_spec, ("restate", "hypercorn"))) and shutil.which("restate-server"):
        systems[RESTATE] = importlib.import_module("benchmarks.durable_http.restate").start
    else:
        report_skipped(RESTATE, "it needs restate-sdk and hypercorn, and restate-server on PATH")
    if importlib.util.find_spec("dbos"):
        systems[DBOS] = importlib.import_module("benchmarks.durable_http.dbos").start
    else:
        report_skipped(DBOS, "dbos is not installed")
    return systems


def _row(results: dict[str, Result], name: str, connections: int) -> Row:
    result, floor = results[f"{name}, {connections}"], results[f"{FLOOR}, {connections}"]
    restate = results.get(f"{RESTATE}, {connections}")
    title = f"{name}, {connections} connection{'s' if connections > 1 else ''}"
    if name == FLOOR:
        return Row.of(title, result.rate, "/s", Target(), note="the baseline")
    note, also = "", list[tuple[str, bool]]()
    if restate is not None and name in (ON_REDIS, ON_POSTGRES):
        note = f"{result.ratio_to(restate):.2f} × Restate"
        if connections > 1:
            also.append(("≥ 2 × Restate", result.ratio_to(restate) >= 2))
    return Row.of(
        title,
        result.rate,
        "/s",
        Target(ratio_at_least=RATIO_TARGETS.get((name, connections)), also=tuple(also)),
        floor=floor.rate,
        ratio=result.ratio_to(floor),
        note=note,
    )
