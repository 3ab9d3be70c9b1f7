"""Workflows: completed three-step workflows per second, compared with DBOS and Restate.

Each HTTP request starts a new run and waits for its result, which is checked. A step is a function that adds one, and
is recorded with fsync. The systems are configured as in `durable_http`; Restate runs the steps in a service handler.
The baseline is DBOS.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from benchmarks.durable_http.service import STEPS, WORKFLOW_PATH
from benchmarks.durable_http.systems import DBOS, ON_POSTGRES, ON_REDIS, RESTATE, available, running
from benchmarks.durable_http.wrk import Load
from benchmarks.questions import Effort
from benchmarks.report import Row, Target
from benchmarks.runner import Case, Result, interleave

CONNECTIONS: Final = {"1 connection": 1, "64 connections": 64}
ROUND_S: Final = 1.5


async def rows(effort: Effort) -> list[Row]:
    """Runs per second of each system, at each number of connections."""
    if not (systems := available(peers=effort.peers)):
        return []
    found: list[Row] = []
    seconds = ROUND_S * effort.scale
    async with running(systems) as services:
        loads = {name: Load(one.port, WORKFLOW_PATH, expected_body=str(STEPS)) for name, one in services.items()}
        for title, connections in CONNECTIONS.items():
            cases = [Case(name, partial(load.run, connections, seconds=seconds)) for name, load in loads.items()]
            results = await interleave(cases, rounds=effort.rounds)
            found += [_row(f"{title}: {name}", results[name], results) for name in loads]
    return found


def _row(title: str, result: Result, results: Mapping[str, Result]) -> Row:
    is_ours, dbos = result.name in (ON_REDIS, ON_POSTGRES), results.get(DBOS)
    note = f"{result.ratio_to(results[RESTATE]):.2f} × Restate" if is_ours and RESTATE in results else ""
    if dbos is None or dbos is result:
        return Row.of(title, result.rate, "/s", Target(), note=note)
    target = Target(ratio_at_least=2 if is_ours else None)
    return Row.of(title, result.rate, "/s", target, floor=dbos.rate, ratio=result.ratio_to(dbos), note=note)
