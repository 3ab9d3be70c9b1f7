"""Durable HTTP calls: requests per second that are acknowledged only after fsync.

wrk sends requests that each increment one of 1,000 counters. A *keyed* request has a new `Idempotency-Key`, which is
stored with its result. The run fails unless the stored counters add up to the number of responses, with a retried key
counted once. Each application is one Python process on uvloop, with FastAPI, uvicorn and httptools unless noted.
All of them, including dbgrains, run with raised garbage collection thresholds. No key expires
during the run; `steady_state` measures that. *CPU per request* covers all processes on the machine, including wrk and
the database, because the systems differ in how much of their work runs on a second core.

An *order* request also validates and stores a pydantic order of 25 lines, or 3 KB. A *change* alters one of its lines
in Python, so asyncpg reads the order and then updates it optimistically. *90% reads* mixes such changes with reads of
one field, which is a `@readonly` method or one column. A *hot key* sends all requests to one counter. With
`@group_commit`, only dbgrains differs. *Batched* is `examples/sale`, for calls that read a map, which also stores
the ID of each request. With a *delay*, a relay adds 2 ms to each database reply, and asyncpg gets a connection for each
request. Restate has no separate database to delay.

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
from benchmarks.http.durable_http.service import COUNTERS, RequestName, Service, Start
from benchmarks.http.durable_http.systems import ASYNCPG, ASYNCPG_DEFAULT, RESTATE, available, running
from benchmarks.http.durable_http.wrk import Load, alternate


@dataclass(frozen=True)
class Scenario:
    """One way to send the requests, and the ratio to the baseline that dbgrains aims for."""

    title: str
    connections: int
    keyed: bool = False
    request: RequestName = "increment"
    has_reads: bool = False
    is_hot: bool = False
    ratio_target: float | None = None


SCENARIOS: Final = (
    Scenario("1 connection", 1, ratio_target=0.9),
    Scenario("1 connection, keyed", 1, keyed=True),
    Scenario("64 connections", 64, ratio_target=1.1),
    Scenario("64 connections, keyed", 64, keyed=True, ratio_target=0.7),
    Scenario("64 connections, hot key", 64, is_hot=True),
    Scenario("64 connections, hot key, `@group_commit`", 64, request="group", is_hot=True, ratio_target=1.5),
    # These come last, because orders make some systems' counters larger.
    Scenario("64 connections, order", 64, request="place"),
    Scenario("64 connections, change", 64, request="change", ratio_target=1.5),
    Scenario("64 connections, 90% reads", 64, request="change", has_reads=True, ratio_target=1.5),
)

DELAYED: Final = (
    Scenario("64 connections, 2 ms delay", 64),
    Scenario("64 connections, 2 ms delay, hot key", 64, is_hot=True),
    Scenario(
        "64 connections, 2 ms delay, hot key, `@group_commit`", 64, request="group", is_hot=True, ratio_target=1.5
    ),
    Scenario("64 connections, 2 ms delay, hot key, batched", 64, request="batch", is_hot=True),
)


async def rows(effort: Effort) -> list[Row]:
    """Acknowledged requests per second of each system, in each scenario."""
    from benchmarks.http.durable_http import upsert

    if not (systems := available(peers=effort.peers)):
        return []
    systems |= {ASYNCPG: partial(upsert.start, "tuned"), ASYNCPG_DEFAULT: partial(upsert.start, "default")}
    distant = {name: start for name, start in systems.items() if name not in (RESTATE, ASYNCPG_DEFAULT)}
    distant[ASYNCPG] = partial(upsert.start, "large")
    return await _measure(systems, SCENARIOS, effort) + await _measure(distant, DELAYED, effort, delay_s=0.002)


async def _measure(
    systems: Mapping[str, Start], scenarios: Sequence[Scenario], effort: Effort, delay_s: float = 0
) -> list[Row]:
    found: list[Row] = []
    async with running(systems, delay_s=delay_s) as services:
        plain = {name: Load(service.port, service.path) for name, service in services.items()}
        for load in plain.values():
            await _reach_every_counter(load)
            await load.send_one_key_twice()
        sent = {name: [load] for name, load in plain.items()}
        for one in scenarios:
            loads = plain  # they number their keys, so they must outlast a scenario
            if one.request != "increment" or one.is_hot:
                loads = {name: new for name, service in services.items() if (new := _load_of(service, one))}
                for name, load in loads.items():
                    sent[name].append(load)
                    if one.request == "place":
                        await _reach_every_counter(load)
            results = await alternate(loads, effort, one.connections, keyed=one.keyed)
            found += compare(one.title, results, ASYNCPG, connections=one.connections, ratio_target=one.ratio_target)
        totals = [await service.stored_total() for service in services.values()]
    for (name, used), total in zip(sent.items(), totals, strict=True):
        if total != (writes := sum(load.acknowledged - load.reads for load in used)):
            raise RuntimeError(f"{name}: acknowledged {writes} writes, but its counters add up to {total}")
    return found


async def _reach_every_counter(load: Load) -> None:
    """This does not depend on the effort, or the first rounds of a short run would measure activations."""
    await load.run(64, seconds=15.0, requests_max=COUNTERS)


def _load_of(service: Service, scenario: Scenario) -> Load | None:
    """None if the system does not serve the scenario's requests."""
    if (path := {"increment": service.path, "group": service.path, **service.paths}.get(scenario.request)) is None:
        return None
    return Load(
        service.port,
        path,
        counters=1 if scenario.is_hot else COUNTERS,
        body=PlaceOrder(order=sample_order()).model_dump_json() if scenario.request == "place" else "",
        read_path=service.paths["read"] if scenario.has_reads else "",
    )
