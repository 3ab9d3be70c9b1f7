"""Durable HTTP calls: requests per second that are acknowledged only after fsync.

wrk sends requests that each increment one of 1,000 counters. A *keyed* request has a new `Idempotency-Key`, which is
stored with its result. The run fails unless the stored counters add up to the number of responses, with a retried key
counted once. Each application is one Python process on uvloop, with FastAPI, uvicorn and httptools unless noted.
The others run with raised garbage collection thresholds, because a member postpones collections too. No key expires
during the run; `steady_state` measures that. *CPU per request* covers all processes on the machine, including wrk and
the database, because the systems differ in how much of their work runs on a second core.

An *order* request also validates and stores a pydantic order of 25 lines, or 3 KB. With a *delay*, a relay adds 2 ms to
each database reply, and asyncpg gets a connection for each request. Restate has no separate database to delay.

- **dbgrains:** a transactional method behind the gateway, with default settings and keys retained for a day. The
  gateway is a mounted ASGI app, so it skips FastAPI's parameter handling.
- **asyncpg**, the baseline: one SQL statement through a pool of ten connections, without the default reset query.
- **Restate:** a virtual object on granian, behind a server with one partition that retains no completed journals.
- **DBOS:** a synchronous workflow with one `READ COMMITTED` transaction.

Restate and DBOS also record each invocation so that they can resume it, which a grain call does not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks.fixtures.order import PlaceOrder, sample_order
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from benchmarks.http.durable_http.comparison import compare
from benchmarks.http.durable_http.service import COUNTERS, Start
from benchmarks.http.durable_http.systems import ASYNCPG, ASYNCPG_DEFAULT, RESTATE, available, running
from benchmarks.http.durable_http.wrk import Load, alternate


@dataclass(frozen=True)
class Scenario:
    """One way to send the requests, and the ratio to the baseline that dbgrains aims for."""

    title: str
    connections: int
    keyed: bool = False
    has_order: bool = False
    ratio_target: float | None = None


SCENARIOS: Final = (
    Scenario("1 connection", 1, ratio_target=0.9),
    Scenario("1 connection, keyed", 1, keyed=True),
    Scenario("64 connections", 64, ratio_target=1.1),
    Scenario("64 connections, keyed", 64, keyed=True, ratio_target=0.7),
    Scenario("64 connections, order", 64, has_order=True),  # last, because it makes some systems' counters larger
)

DELAYED: Final = Scenario("64 connections, 2 ms delay", 64)


async def rows(effort: Effort) -> list[Row]:
    """Acknowledged requests per second of each system, in each scenario."""
    from benchmarks.http.durable_http import upsert

    if not (systems := available(peers=effort.peers)):
        return []
    systems |= {ASYNCPG: partial(upsert.start, "tuned"), ASYNCPG_DEFAULT: partial(upsert.start, "default")}
    distant = {name: start for name, start in systems.items() if name not in (RESTATE, ASYNCPG_DEFAULT)}
    distant[ASYNCPG] = partial(upsert.start, "large")
    return await _measure(systems, SCENARIOS, effort) + await _measure(distant, [DELAYED], effort, delay_s=0.002)


async def _measure(
    systems: Mapping[str, Start], scenarios: Sequence[Scenario], effort: Effort, delay_s: float = 0
) -> list[Row]:
    found: list[Row] = []
    body = PlaceOrder(order=sample_order()).model_dump_json()
    async with running(systems, delay_s=delay_s) as services:
        loads = {name: Load(service.port, service.path) for name, service in services.items()}
        for load in loads.values():
            await load.run(64, seconds=5.0, requests_max=effort.operations(COUNTERS))  # creates the counters
            await load.send_one_key_twice()
        orders = {name: Load(one.port, one.order_path, body=body) for name, one in services.items() if one.order_path}
        for one in scenarios:
            for load in orders.values() if one.has_order else ():
                await load.run(64, seconds=5.0, requests_max=effort.operations(COUNTERS))  # creates the carts
            results = await alternate(orders if one.has_order else loads, effort, one.connections, keyed=one.keyed)
            found += compare(one.title, results, ASYNCPG, connections=one.connections, ratio_target=one.ratio_target)
        totals = [await service.stored_total() for service in services.values()]
    for (name, load), total in zip(loads.items(), totals, strict=True):
        acknowledged = load.acknowledged + (orders[name].acknowledged if name in orders else 0)
        if total != acknowledged:
            raise RuntimeError(f"{name}: acknowledged {acknowledged} requests, but its counters add up to {total}")
    return found
