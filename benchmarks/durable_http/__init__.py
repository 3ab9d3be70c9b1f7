"""Durable HTTP calls: requests per second that are acknowledged only after fsync.

wrk sends requests that each increment one of 1,000 counters. A *keyed* request has a new `Idempotency-Key`, which is
stored with its result. The run fails unless the stored counters add up to the number of responses, with a retried key
counted once. Each application is one Python process on uvloop, with FastAPI, uvicorn and httptools unless noted.

- **dbgrains:** a `@transaction` method behind the gateway, with default settings.
- **asyncpg**, the baseline: one SQL statement through a default pool. *Tuned* turns off the pool's reset query.
- **Restate:** a virtual object on granian, behind a server with one partition that retains no completed journals.
- **DBOS:** a synchronous workflow with one `READ COMMITTED` transaction.

Restate and DBOS also record each invocation so that they can resume it, which a grain call does not.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks.durable_http.service import COUNTERS
from benchmarks.durable_http.systems import ON_POSTGRES, ON_REDIS, RESTATE, available, running
from benchmarks.durable_http.wrk import Load
from benchmarks.questions import Effort
from benchmarks.report import Row, Target
from benchmarks.runner import Case, Result, interleave

ROUND_S: Final = 1.5

FLOOR: Final = "asyncpg"


@dataclass(frozen=True)
class Scenario:
    """One way to send the requests, and the ratio to the baseline that dbgrains aims for."""

    title: str
    connections: int
    keyed: bool = False
    ratio_target: float | None = None


SCENARIOS: Final = (
    Scenario("1 connection", 1, ratio_target=0.9),
    Scenario("64 connections", 64, ratio_target=1.1),
    Scenario("64 connections, keyed", 64, keyed=True),
)


async def rows(effort: Effort) -> list[Row]:
    """Acknowledged requests per second of each system, in each scenario."""
    from benchmarks.durable_http import upsert

    if not (systems := available(peers=effort.peers)):
        return []
    systems |= {FLOOR: partial(upsert.start, "default"), "asyncpg, tuned": partial(upsert.start, "tuned")}
    found: list[Row] = []
    async with running(systems) as services:
        loads = {name: Load(service.port, service.path) for name, service in services.items()}
        for load in loads.values():
            await load.run(64, seconds=60.0, requests_max=effort.operations(COUNTERS))  # creates the counters
            await load.send_one_key_twice()
        for scenario in SCENARIOS:
            run = partial(Load.run, connections=scenario.connections, keyed=scenario.keyed)
            cases = [Case(name, partial(run, load, seconds=ROUND_S * effort.scale)) for name, load in loads.items()]
            results = await interleave(cases, rounds=effort.rounds)
            found += [_row(results, name, scenario) for name in loads]
        totals = [await service.stored_total() for service in services.values()]
    for (name, load), total in zip(loads.items(), totals, strict=True):
        if total != load.acknowledged:
            raise RuntimeError(f"{name}: acknowledged {load.acknowledged} requests, but its counters add up to {total}")
    return found


def _row(results: Mapping[str, Result], name: str, scenario: Scenario) -> Row:
    title, result, floor = f"{scenario.title}: {name}", results[name], results[FLOOR]
    if name == FLOOR:
        return Row.of(title, result.rate, "/s", Target(), note="the baseline")
    is_ours = name in (ON_REDIS, ON_POSTGRES)
    target = Target(ratio_at_least=scenario.ratio_target if is_ours else None)
    note = f"{result.ratio_to(results[RESTATE]):.2f} × Restate" if is_ours and RESTATE in results else ""
    return Row.of(title, result.rate, "/s", target, floor=floor.rate, ratio=result.ratio_to(floor), note=note)
