"""Workflows: completed three-step workflows per second, compared with Restate and DBOS.

Each HTTP request starts a new run and waits for its result, which is checked. A step is a function that adds one, and
is recorded with fsync. The systems are configured as in `durable_http`. The baseline is Restate, which runs the steps
in a service handler and retains nothing of a completed run.

With its server and its service, Restate uses both cores. So one row gives dbgrains *two workers*, which share the HTTP
port and form a cluster.

A run *with a signal* waits for it after the first step, and takes three requests: a round starts 256 runs, then signals
each, then reads each result. Here, Restate uses a workflow with a durable promise, and DBOS an async workflow with
`recv`.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from benchmarks.harness.runner import Case, Sample, interleave, measured, with_machine_cpu
from benchmarks.http.durable_http.comparison import compare
from benchmarks.http.durable_http.service import READY_S, STEPS, WORKFLOW_PATH, Service
from benchmarks.http.durable_http.systems import DBOS, RESTATE, available, running
from benchmarks.http.durable_http.wrk import Load, alternate

CONNECTIONS: Final = {"1 connection": 1, "64 connections": 64}
WAITING_RUNS: Final = 256


async def rows(effort: Effort) -> list[Row]:
    """Runs per second of each system, in each scenario."""
    if not (systems := available(peers=effort.peers)):
        return []
    found: list[Row] = []
    async with running(systems) as services:
        loads = _runs(services)
        for title, connections in CONNECTIONS.items():
            results = await alternate(loads, effort, connections)
            found += compare(title, results, RESTATE, connections=connections, ratio_target=0.75)
        runs = effort.operations(WAITING_RUNS)
        cases = [Case(name, partial(_signal_round, _phases(one), runs)) for name, one in services.items()]
        results = await interleave(cases, rounds=effort.rounds)
    found += compare("64 connections, with a signal", results, RESTATE, connections=64)
    async with running({name: start for name, start in systems.items() if name != DBOS}, workers=2) as services:
        results = await alternate(_runs(services), effort, 64)
    return found + compare("64 connections, two workers", results, RESTATE, connections=64)


def _runs(services: Mapping[str, Service]) -> dict[str, Load]:
    return {name: Load(one.port, WORKFLOW_PATH, expected_body=str(STEPS)) for name, one in services.items()}


def _phases(service: Service) -> list[Load]:
    return [
        Load(service.port, service.approval.start),
        Load(service.port, service.approval.signal),
        Load(service.port, service.approval.result, method="GET", expected_body=str(STEPS)),
    ]


async def _signal_round(phases: list[Load], runs: int) -> Sample:
    async def run_all() -> None:
        for load in phases:  # each numbers its requests alike, so they address the same runs
            await load.run(64, seconds=READY_S, requests_max=runs)

    return await with_machine_cpu(lambda: measured(run_all(), runs))
