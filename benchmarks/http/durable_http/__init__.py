"""Durable HTTP calls: requests per second that are acknowledged only after fsync.

wrk sends requests that each increment one of 1,000 counters. The run fails unless the stored counters add up to the
number of responses. Each application is one Python process on uvloop, with raised garbage collection thresholds, and
with FastAPI, uvicorn and httptools unless noted. With one process, no grain call crosses a process, so the rows with
*two workers* are closer to a real cluster: the workers share the HTTP port, and half of the calls go to the other one.
Restate already fills both cores with its server and its service, so its rounds of those rows are pooled. CPU time is
that of the whole machine, including wrk, the database, the relay and the idle other systems.

- A *keyed* request has a new `Idempotency-Key`, which is stored with its result. No key expires during the run;
  `steady_state` measures that.
- An *order* request also validates and stores a pydantic order of 25 lines, or 3 KB.
- A *change* alters one line of an order in Python, so asyncpg reads the order and then updates it optimistically. That
  favors dbgrains, which has the order in memory: an SQL statement could change the line in place.
- *90% reads* mixes such changes with reads of one field, which is a `@readonly` method or one column.
- A *hot key* sends all requests to one counter. With *shared commits*, queued requests are written together. In
  dbgrains that takes the decorator `@group_commit`. For asyncpg we wrote a queue that adds up the increments. Restate
  and DBOS show the same rounds in both rows. *Batched* is `benchmarks/fixtures/sale.py`, a grain that batches its
  reads of a map, and also stores the ID of each request.
- With a *delay*, a relay adds 2 ms to each database reply. It shares the two cores, and costs more for a system with
  many round trips, such as DBOS. Restate has no separate database to delay.

The systems are:

- **dbgrains:** a transactional method behind the gateway, with default settings and keys retained for a day. Every
  grain is already active.
- **asyncpg:** one SQL statement, without the pool's reset query. Its routes are plain Starlette ones, which skip
  FastAPI's parameters as the gateway does. Each worker's pool has the size that was fastest: 16 connections and 2 for
  the hot key, or 64 and 16 with a delay.
- **Restate:** a virtual object on granian, behind a server with one partition that retains no completed journals.
- **DBOS:** a synchronous workflow with one `READ COMMITTED` transaction. It spends its time in Python, so FastAPI's
  default of 40 threads only makes it compete for the interpreter's lock. The workers share 6 threads, or 16 with a
  delay.

Restate and DBOS also record each invocation so that they can resume it, which a grain call does not. An empty cell
was not measured.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import Final

from benchmarks.fixtures.order import PlaceOrder, sample_order
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row
from benchmarks.http.durable_http.comparison import BySystem, compare, pool_restate
from benchmarks.http.durable_http.service import COUNTERS, RequestName, Service
from benchmarks.http.durable_http.systems import ASYNCPG, RESTATE, available, running
from benchmarks.http.durable_http.wrk import Load, alternate


@dataclass(frozen=True)
class Scenario:
    """One way to send the requests, and the ratio to the baseline that dbgrains aims for."""

    title: str
    connections: int
    keyed: bool = False
    request: RequestName = "increment"
    has_reads: bool = False
    ratio_target: float | None = None


INTEGER: Final = Scenario("64 connections", 64, ratio_target=1.1)
ORDER: Final = Scenario("64 connections, order", 64, request="place")

ONE_WORKER: Final = (
    Scenario("1 connection", 1, ratio_target=0.9),
    Scenario("1 connection, keyed", 1, keyed=True),
    INTEGER,
    Scenario("64 connections, keyed", 64, keyed=True, ratio_target=0.7),
    Scenario("64 connections, hot key", 64, request="hot"),
    # These come last, because orders make some systems' counters larger.
    ORDER,
    Scenario("64 connections, change", 64, request="change", ratio_target=1.5),
    Scenario("64 connections, 90% reads", 64, request="change", has_reads=True, ratio_target=1.5),
)

TWO_WORKERS: Final = {one: replace(one, title=f"{one.title}, two workers") for one in (INTEGER, ORDER)}
"""By the same scenario with one worker."""

DELAYED: Final = (
    Scenario("64 connections, 2 ms delay", 64),
    Scenario("64 connections, 2 ms delay, hot key", 64, request="hot"),
    Scenario("64 connections, 2 ms delay, hot key, batched", 64, request="batch"),
)

GROUPED: Final = ", shared commits"


async def rows(effort: Effort) -> list[Row]:
    """Acknowledged requests per second of each system, in each scenario."""
    from benchmarks.http.durable_http import upsert

    if not (systems := available(peers=effort.peers)):
        return []
    systems[ASYNCPG] = upsert.start
    results = await _measure(running(systems), ONE_WORKER, effort)
    results |= await _measure(running(systems, workers=2), TWO_WORKERS.values(), effort)
    for one, two in TWO_WORKERS.items():
        results[one], results[two] = pool_restate(results[one], results[two])
    distant = {name: start for name, start in systems.items() if name != RESTATE}
    results |= await _measure(running(distant, delay_s=0.002), DELAYED, effort)
    return [row for scenario, by_system in results.items() for row in _rows(scenario, by_system)]


def _rows(scenario: Scenario, results: BySystem) -> Iterator[Row]:
    """Shared commits get a row of their own. A system that has none shows the same rounds in both."""
    plain = {name: result for name, result in results.items() if not name.endswith(GROUPED)}
    yield from compare(scenario.title, plain, ASYNCPG, ratio_target=scenario.ratio_target)
    if plain != results:
        grouped = {name: results.get(name + GROUPED, result) for name, result in plain.items()}
        yield from compare(scenario.title + GROUPED, grouped, ASYNCPG)


async def _measure(
    systems: AbstractAsyncContextManager[Mapping[str, Service]], scenarios: Iterable[Scenario], effort: Effort
) -> dict[Scenario, BySystem]:
    results: dict[Scenario, BySystem] = {}
    async with systems as services:
        plain = {name: Load(service.port, service.path) for name, service in services.items()}
        for load in plain.values():
            await _reach_every_counter(load)
            await load.send_one_key_twice()
        sent = {name: [load] for name, load in plain.items()}
        for one in scenarios:
            loads = plain  # they number their keys, so they must outlast a scenario
            if one.request != "increment":
                loads = _loads_of(services, one)
                for name, load in loads.items():
                    sent[name.removesuffix(GROUPED)].append(load)
                    if one.request == "place":
                        await _reach_every_counter(load)
            results[one] = await alternate(loads, effort, one.connections, keyed=one.keyed)
        totals = [await service.stored_total() for service in services.values()]
    for (name, used), total in zip(sent.items(), totals, strict=True):
        if total != (writes := sum(load.acknowledged - load.reads for load in used)):
            raise RuntimeError(f"{name}: acknowledged {writes} writes, but its counters add up to {total}")
    return results


async def _reach_every_counter(load: Load) -> None:
    """This does not depend on the effort, or the first rounds of a short run would measure activations."""
    await load.run(64, seconds=15.0, requests_max=COUNTERS)


def _loads_of(services: Mapping[str, Service], scenario: Scenario) -> dict[str, Load]:
    """For the systems that serve the scenario's requests. A hot counter is also measured with shared commits."""
    loads = {name: _load_of(service, scenario) for name, service in services.items()}
    if scenario.request == "hot":
        grouped = replace(scenario, request="group")
        loads |= {name + GROUPED: _load_of(service, grouped) for name, service in services.items()}
    return {name: load for name, load in loads.items() if load is not None}


def _load_of(service: Service, scenario: Scenario) -> Load | None:
    if (path := {"hot": service.path, **service.paths}.get(scenario.request)) is None:
        return None
    return Load(
        service.port,
        path,
        counters=1 if scenario.request in ("hot", "group", "batch") else COUNTERS,
        body=PlaceOrder(order=sample_order()).model_dump_json() if scenario.request == "place" else "",
        read_path=service.paths["read"] if scenario.has_reads else "",
    )
