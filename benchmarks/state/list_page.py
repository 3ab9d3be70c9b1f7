"""List pages: 50 of a tenant's open tickets by due date, as pydantic models.

dbgrains reads a `StateIndex` and then the stored values, on a member. The baseline is one prepared statement of asyncpg
on a `jsonb` column with an expression index, whose rows `model_validate_json` reads. Each tenant has 400 tickets of
about 300 bytes, and half of them are open. Needs PostgreSQL. `DBGRAINS_BENCH_GRAINS` sets the larger number of grains.
"""

import asyncio
import os
from collections.abc import Iterator
from datetime import date, timedelta
from typing import Any, Final, Literal

import asyncpg
from pydantic import BaseModel

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import interleave, one_by_one
from dbgrains import Cluster, ClusterConfig, Grain, PostgresStateStore, RedisIdentityStorage, State, StateIndex
from dbgrains.interfaces.state_index import IndexWrite, entry_of
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.db.storage import Claimed, LeaseTerms
from dbgrains.state.declaration import indexes_of
from dbgrains.state.search.find import AddToIndexes, Searches
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = int(os.environ.get("DBGRAINS_BENCH_GRAINS", "200000"))
PAGE: Final = 50
PER_TENANT: Final = 400
BATCH: Final = 200
FORMER: Final = "former.01K9ZZZZZZZZZZZZZZZZZZZZZZ"
CONFIG: Final = ClusterConfig(request_timeout_s=60.0)

TABLE: Final = """
CREATE TABLE tickets (id text PRIMARY KEY, data jsonb NOT NULL);
CREATE INDEX ON tickets ((data->>'tenant'), (data->>'status'), (data->>'due'), id)
"""

QUERY: Final = f"""
SELECT id, data FROM tickets WHERE data->>'tenant' = $1 AND data->>'status' = $2
ORDER BY data->>'due', id LIMIT {PAGE + 1}
"""


class TicketData(BaseModel):
    """A row of the list."""

    tenant: str
    status: Literal["open", "closed"]
    due: date
    title: str
    requester: str
    priority: int
    tags: list[str]
    summary: str


class Ticket(Grain, transactional=True):
    """Is listed by its inbox."""

    data = State(TicketData)
    inbox = StateIndex(data, "tenant", "status", "due")


async def rows(effort: Effort) -> list[Row]:
    """Pages of each database beside asyncpg's, for two numbers of grains."""
    sizes = dict.fromkeys(max(1, effort.operations(grains) // PER_TENANT) for grains in (GRAINS // 10, GRAINS))
    return [row for tenants in sizes for row in await _compare(effort, tenants)]


async def _compare(effort: Effort, tenants: int) -> list[Row]:
    with PostgresServer() as postgres:
        bare = await asyncpg.connect(postgres.dsn)
        states = PostgresStateStore(postgres.dsn, timeout_s=60.0)
        async with (
            EmbeddedRedis() as redis,
            Cluster("bench", kinds=[Ticket], extensions=[states], config=CONFIG) as on_postgres,
        ):
            await _store(bare, redis.url, tenants)
            async with Cluster("bench", kinds=[Ticket], redis=redis.url, config=CONFIG) as on_redis:
                clusters = {"PostgreSQL": on_postgres, "Redis": on_redis}
                for cluster in clusters.values():
                    await _complete_index(cluster)
                    assert await _page(cluster, 0) == await _bare_page(bare, 0)
                count = effort.operations(200)
                contenders = [one_by_one("asyncpg", count, lambda n: _bare_page(bare, n * 7 % tenants))]
                contenders += (
                    one_by_one(name, count, lambda n, cluster=cluster: _page(cluster, n * 7 % tenants))  # type: ignore[misc]
                    for name, cluster in clusters.items()
                )
                results = await interleave(contenders, rounds=2 * effort.rounds)
        await bare.close()
    return [
        Row.of(
            f"{name}: {PAGE} of {tenants * PER_TENANT:,} tickets",
            results[name].rate,
            "/s",
            Target(ratio_at_least=0.33),
            floor=results["asyncpg"].rate,
            ratio=results[name].ratio_to(results["asyncpg"]),
            note=f"p50 {1e3 * results[name].latency_s(0.5):.2f} ms",
        )
        for name in clusters
    ]


async def _page(cluster: Cluster, tenant: int) -> list[TicketData]:
    found = cluster.find(Ticket, Ticket.inbox.where(tenant=f"tenant-{tenant}", status="open"))
    return (await found.page(PAGE, values=Ticket.data)).values


async def _bare_page(connection: Any, tenant: int) -> list[TicketData]:
    found = await connection.fetch(QUERY, f"tenant-{tenant}", "open")
    return [TicketData.model_validate_json(data) for _, data in found[:PAGE]]


async def _complete_index(cluster: Cluster) -> None:
    progress = await Searches(cluster).add_to_indexes(AddToIndexes("ticket"))
    while progress.is_running:
        await asyncio.sleep(0.1)
    assert not progress.problem, progress.problem


def _tickets(tenants: int, first: int) -> Iterator[tuple[str, TicketData, bytes, IndexWrite]]:
    """A batch of tickets. The tenants take turns, so that the rows of each are spread over the tables."""
    for position in range(first, first + BATCH):
        number, tenant = divmod(position, tenants)
        data = TicketData(
            tenant=f"tenant-{tenant}",
            status="open" if number % 2 else "closed",
            due=date(2030, 1, 1) + timedelta(days=number * 37 % PER_TENANT),
            title=f"The printer on floor {number} does not print",
            requester=f"user-{number}@example.com",
            priority=number % 5,
            tags=["hardware", "office"],
            summary="It shows an error after the first page, and a restart has not helped. " * 2,
        )
        index = indexes_of(Ticket).of(lambda _, data=data: data)  # type: ignore[misc]
        yield f"ticket/tenant-{tenant}-{number}", data, Ticket.data._codec.pack(data) or b"", index


async def _store(connection: Any, redis_url: str, tenants: int) -> None:
    """Store the same tickets in all three places, faster than calls would."""
    await connection.execute(TABLE)
    storage = RedisIdentityStorage(redis_url, shards=1)
    await storage.start("bench", LeaseTerms(3600, 3600, 0), operation_timeout_s=30)
    lease = await storage.join(0, FORMER, "n", "h:1", 0)
    for first in range(0, tenants * PER_TENANT, BATCH):
        tickets = list(_tickets(tenants, first))
        tables = {
            "tickets": [(key, data.model_dump_json()) for key, data, _, _ in tickets],
            "dbgrains_grains": [("bench", key, 1, 1, index.versions) for key, _, _, index in tickets],
            "dbgrains_values": [("bench", key, "data", payload) for key, _, payload, _ in tickets],
            "dbgrains_index_entries": [
                ("bench", key, "inbox", entry_of(key, "inbox", index.values["inbox"] or b""))
                for key, *_, index in tickets
            ],
        }
        for table, records in tables.items():
            await connection.copy_records_to_table(table, records=records)
        claims = [(key, first + position + 1) for position, (key, *_) in enumerate(tickets)]
        granted = await storage.claim(0, FORMER, "n", claims, generation=lease.generation)
        tokens = {
            key: reply.token for (key, _), reply in zip(claims, granted, strict=True) if isinstance(reply, Claimed)
        }
        await asyncio.gather(
            *(
                storage.write(0, key, FORMER, tokens[key], 0, Write({"data": payload}, index=index))
                for key, _, payload, index in tickets
            )
        )
        await storage.release(0, FORMER, list(tokens.items()))
    await storage.leave(0, FORMER, "n")
    await storage.stop()
    await connection.execute("VACUUM ANALYZE")
