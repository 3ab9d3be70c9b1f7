"""Steady state: keyed calls and workflows per second, while earlier keys and runs expire.

The systems are those of `durable_http`, with 64 connections and a retention of one second. Each round sends load until
deletions have started, measures for two more seconds, and then waits until everything is deleted, so that no system
pays for another's deletions. If that wait is much longer than the retention, deletion has fallen behind, and the rate
is not sustainable.

- **dbgrains** stores a key while its call can be resent, here for up to nine seconds. It deletes keys grain by grain,
  so a key costs more on a grain that is rarely called. The calls go to 100 counters, which gives about as many keys per
  deletion as 1,000 counters with the default retention.
- **asyncpg** runs one indexed `DELETE` per second.
- **Restate** retains results without their journals, and scans for expired ones every second.
- **DBOS** lists and deletes expired workflows every second.
"""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Extra, Row
from benchmarks.harness.runner import Case, Sample, interleave, with_machine_cpu
from benchmarks.http.durable_http.comparison import compare
from benchmarks.http.durable_http.service import LIFETIME_S, READY_S, STEPS, WORKFLOW_PATH, Service
from benchmarks.http.durable_http.systems import ASYNCPG, DBOS, RESTATE, available, running
from benchmarks.http.durable_http.wrk import Load

CONNECTIONS: Final = 64
COUNTERS: Final = 100
ROUND_S: Final = 2.0


@dataclass
class Churn:
    """Load on a system that deletes what each request stored after about `lifetime_s`."""

    service: Service
    load: Load
    lifetime_s: float
    waits_s: list[float] = field(default_factory=list)
    """For each round, the time from its last response to its last deletion."""

    async def run(self, scale: float) -> Sample:
        """Run one round. Every request has a key, because Restate retains nothing without one."""
        await self.load.run(CONNECTIONS, seconds=self.lifetime_s * scale, keyed=True)
        sample = await with_machine_cpu(partial(self.load.run, CONNECTIONS, seconds=ROUND_S * scale, keyed=True))
        ended = time.monotonic()
        async with asyncio.timeout(READY_S):
            while await self.service.has_retained():
                await asyncio.sleep(0.2)
        self.waits_s.append(time.monotonic() - ended)
        return sample


async def rows(effort: Effort) -> list[Row]:
    """Requests per second of each system, with their deletions."""
    from benchmarks.http.durable_http import upsert

    if not (systems := available(peers=effort.peers)):
        return []
    async with running(systems | {ASYNCPG: upsert.start}, expiring=True) as services:
        keys = {
            name: Churn(one, Load(one.port, one.path, counters=COUNTERS), one.key_lifetime_s)
            for name, one in services.items()
            if name != DBOS  # its keyed calls are workflows, which the second scenario measures
        }
        runs = {
            name: Churn(one, Load(one.port, WORKFLOW_PATH, expected_body=str(STEPS)), LIFETIME_S)
            for name, one in services.items()
            if name != ASYNCPG
        }
        return await _rows("keyed calls", keys, ASYNCPG, effort) + await _rows("workflows", runs, RESTATE, effort)


async def _rows(title: str, churns: Mapping[str, Churn], baseline: str, effort: Effort) -> list[Row]:
    cases = [Case(name, partial(churn.run, effort.scale)) for name, churn in churns.items()]
    results = await interleave(cases, rounds=effort.rounds, warm_up=False)
    compared = compare(title, results, baseline)
    return [
        replace(row, extras={**row.extras, "Wait until everything is deleted": Extra(Figure(churn.waits_s), "s")})
        for row, churn in zip(compared, churns.values(), strict=True)
    ]
