"""Workflows: completed three-step workflows per second, compared with Restate and DBOS.

Each HTTP request starts a new run and waits for its result, which is checked. A step is a function that adds one, and
is recorded with fsync. The systems are configured as in `durable_http`. Restate runs the steps in a
service handler, and retains nothing of a completed run.

With its server and its service, Restate uses both cores. So one row gives dbgrains and DBOS *two workers*, and
Restate's rounds of the two rows are pooled.

A run *with a signal* waits for it after the first step, and takes three requests: a round starts 256 runs, then signals
each, then reads each result. Here, Restate uses a workflow with a durable promise, and DBOS an async workflow with
`recv`.
"""

from collections.abc import Mapping
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from benchmarks.harness.runner import Case, Sample, interleave, measured, with_machine_cpu
from benchmarks.http.durable_http.comparison import compare, pool_restate
from benchmarks.http.durable_http.service import READY_S, STEPS, WORKFLOW_PATH, Service
from benchmarks.http.durable_http.systems import RESTATE, available, running
from benchmarks.http.durable_http.wrk import Load, alternate

WAITING_RUNS: Final = 256


async def rows(effort: Effort) -> list[Row]:
    """Runs per second of each system, in each scenario."""
    if not (systems := available(peers=effort.peers)):
        return []
    async with running(systems) as services:
        loads = _runs(services)
        alone, together = await alternate(loads, effort, 1), await alternate(loads, effort, 64)
        runs = effort.operations(WAITING_RUNS)
        cases = [Case(name, partial(_signal_round, _phases(one), runs)) for name, one in services.items()]
        signalled = await interleave(cases, rounds=effort.rounds)
    async with running(systems, workers=2) as services:
        one_worker, two_workers = pool_restate(together, await alternate(_runs(services), effort, 64))
    return [
        *compare("1 connection", alone, RESTATE, ratio_target=0.75),
        *compare("64 connections", one_worker, RESTATE, ratio_target=0.75),
        *compare("64 connections, two workers", two_workers, RESTATE),
        *compare("64 connections, with a signal", signalled, RESTATE),
    ]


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
