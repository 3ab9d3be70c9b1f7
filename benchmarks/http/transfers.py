"""Transfers: payments per second between two accounts, acknowledged only after fsync.

The systems are those of `durable_http`, with 64 connections. Each request moves one coin from one of 1,000 payers to
its own payee, or to one payee for all. The run fails unless the payers have lost, and the payees have gained, one coin
for each response. With two workers, half of the payees are in another process than their payer.

- **dbgrains:** a method with `@transaction(across=True)`, behind a plain Starlette route.
- **asyncpg:** a transaction of one `UPDATE` for both rows.
- **Restate:** a service that calls the payer's and the payee's virtual object, concurrently. Both calls are certain to
  run, but they are not isolated, and neither can undo the other.
- **DBOS:** a workflow with one transaction, which has the statement of asyncpg.
"""

from collections.abc import Mapping
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from benchmarks.http.durable_http.comparison import BySystem, compare, pool_restate
from benchmarks.http.durable_http.service import COUNTERS, READY_S, RequestName, Service
from benchmarks.http.durable_http.systems import ASYNCPG, available, running
from benchmarks.http.durable_http.wrk import Load, alternate

CONNECTIONS: Final = 64

SCENARIOS: Final[Mapping[str, RequestName]] = {"spread": "transfer", "to one payee": "donate"}


async def rows(effort: Effort) -> list[Row]:
    """Acknowledged transfers per second of each system, with one worker and with two."""
    from benchmarks.http.durable_http import upsert

    if not (systems := available(peers=effort.peers)):
        return []
    systems[ASYNCPG] = upsert.start
    measured = []
    for workers in (1, 2):
        async with running(systems, workers=workers) as services:
            measured.append(await _measure(services, effort))
    found: list[Row] = []
    for title in SCENARIOS:
        one, two = pool_restate(measured[0][title], measured[1][title])
        found += [*compare(title, one, ASYNCPG), *compare(f"{title}, two workers", two, ASYNCPG)]
    return found


async def _measure(services: Mapping[str, Service], effort: Effort) -> dict[str, BySystem]:
    loads = {
        title: {name: Load(service.port, service.paths[request]) for name, service in services.items()}
        for title, request in SCENARIOS.items()
    }
    for load in loads["spread"].values():  # activates every account
        await load.run(CONNECTIONS, seconds=READY_S, requests_max=COUNTERS)
    results: dict[str, BySystem] = {title: await alternate(loads[title], effort, CONNECTIONS) for title in SCENARIOS}
    for name, service in services.items():
        sent = sum(by_system[name].acknowledged for by_system in loads.values())
        if (balances := await service.balances()) != (-sent, sent):
            raise RuntimeError(f"{name}: acknowledged {sent} transfers, but its payers and payees have {balances}")
    return results
