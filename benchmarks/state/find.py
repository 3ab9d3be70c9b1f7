"""Queries: `find` among a million grains, and the cost of an index to saves.

Grains are stored first and indexed afterwards, as by `dbgrains index`. The baseline of a query is one plain range read;
that of a save is a class without an index. PostgreSQL runs without fsync, and is skipped if it is not installed.
`DBGRAINS_BENCH_GRAINS` sets the number of grains.

The longest command is the lower CPU time of two runs, because a virtual machine adds pauses. The note gives the
wall-clock times from Redis' slow log.
"""

import asyncio
import itertools
import os
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec
from redis.asyncio import Redis

from benchmarks.fixtures.redis_command_costs import ServerClock
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import interleave, one_by_one
from dbgrains import Cluster, ClusterConfig, Grain, PostgresStateStore, RedisIdentityStorage, State
from dbgrains.interfaces.state_index import IndexedStore, entry_of
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.db.storage import Claimed, LeaseTerms
from dbgrains.state.declaration import indexes_of
from dbgrains.state.search.find import AddToIndexes, Searches
from dbgrains.state.store_selection import declared_state_store
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis

GRAINS: Final = int(os.environ.get("DBGRAINS_BENCH_GRAINS", "1000000"))
PAGE: Final = 100
AT_ONCE: Final = 200
COPIED_AT_ONCE: Final = 10_000
COMMAND_MS_MAX: Final = 5.0
FORMER: Final = "former.01K9ZZZZZZZZZZZZZZZZZZZZZZ"
SLOW_LOG: Final = {"slowlog-log-slower-than": str(int(1000 * COMMAND_MS_MAX)), "slowlog-max-len": "10000"}
CONFIG: Final = ClusterConfig(request_timeout_s=60.0)


class Order(Grain, listed=True, transactional=False):
    """Is found by its number."""

    number = State(int, default=0, index=True)

    async def be(self, number: int) -> None:
        """Save the number, which moves the order in the index."""
        await self.number.save(number)


class Note(Grain, transactional=False):
    """Saves the same, and is found by nothing."""

    number = State(int, default=0)

    async def be(self, number: int) -> None:
        """Save the number."""
        await self.number.save(number)


async def rows(effort: Effort) -> list[Row]:
    """Pages and saves, one after the other, in each database."""
    grains = effort.operations(GRAINS)
    return [*await _in_redis(effort, grains), *(await _in_postgres(effort, grains) if binaries() else ())]


async def _in_redis(effort: Effort, grains: int) -> list[Row]:
    async with EmbeddedRedis(options=SLOW_LOG) as server, Redis.from_url(server.url) as bare:
        await _store_in_redis(server.url, grains)
        stored = (await bare.info("memory"))["used_memory"]
        async with Cluster("bench", redis=server.url, kinds=[Order, Note], config=CONFIG) as cluster:
            await bare.slowlog_reset()
            await bare.config_resetstat()
            added_per_s = await _add_to_indexes(cluster)
            each = ((await bare.info("memory"))["used_memory"] - stored) / grains
            found = await _pages_and_saves(
                "Redis", cluster, effort, lambda _: bare.zrangebylex("{dg:bench:0}:X", "[order/number/", "+", 0, PAGE)
            )
            longest_ms = await _longest_ms(server, cluster, effort)
        slow = [entry["duration"] / 1000 for entry in await bare.slowlog_get(10_000)]
        commands = (await bare.info("stats"))["total_commands_processed"]
    return [
        *found,
        Row.of("Redis: grains added to two indexes", added_per_s, "/s", Target(), note=f"{each:.0f} B each"),
        Row.of(
            "Redis: longest command, CPU time",
            longest_ms,
            "ms",
            Target(at_most=COMMAND_MS_MAX),
            note=f"slow log: {len(slow)} of {commands:,} > {COMMAND_MS_MAX:g} ms, max {max(slow, default=0):.0f} ms",
        ),
    ]


async def _longest_ms(server: EmbeddedRedis, cluster: Cluster, effort: Effort) -> float:
    """The most that one operation costs the server, with all of its commands."""
    return max(map(min, await _costs_ms(server, cluster, effort), await _costs_ms(server, cluster, effort)))


async def _costs_ms(server: EmbeddedRedis, cluster: Cluster, effort: Effort) -> list[float]:
    grains, clock, store = effort.operations(GRAINS), ServerClock(server), declared_state_store(cluster)
    assert isinstance(store, IndexedStore)
    costs = []
    for number in range(0, grains, max(1, grains // effort.operations(2_000))):
        costs.append((await clock.cost(_page(cluster, grains, number)))[0])
        costs.append((await clock.cost(cluster.grain(Order, "a").be(number)))[0])
    steps = store.not_indexed("order", indexes_of(Order).all_versions)
    while True:
        cost_ms, step = await clock.cost(anext(steps, None))
        costs.append(cost_ms)
        if step is None:
            return costs


async def _page(cluster: Cluster, grains: int, start: int) -> None:
    least = start % max(1, grains - PAGE)
    found = [order async for order in cluster.find(Order, Order.number >= least, limit=PAGE)]
    assert len(found) == PAGE, f"{len(found)} after {least}"


async def _in_postgres(effort: Effort, grains: int) -> list[Row]:
    with PostgresServer() as server:
        states = PostgresStateStore(server.dsn, timeout_s=60.0)
        cluster = Cluster("bench", kinds=[Order, Note], extensions=[states], config=CONFIG)
        async with cluster, states.pool.connection() as bare:
            await _store_in_postgres(bare, grains)
            each = await bare.fetchval("SELECT pg_total_relation_size('dbgrains_index_entries')") / grains
            added_per_s = await _add_to_indexes(cluster)
            read = f"SELECT entry FROM dbgrains_index_entries WHERE cluster = 'bench' ORDER BY entry LIMIT {PAGE}"
            found = await _pages_and_saves("PostgreSQL", cluster, effort, lambda _: bare.fetch(read))
    added = Row.of("PostgreSQL: grains added to two indexes", added_per_s, "/s", Target(), note=f"{each:.0f} B each")
    return [*found, added]


async def _add_to_indexes(cluster: Cluster) -> float:
    """Make the indexes of orders complete. Returns the grains that were added per second."""
    await asyncio.gather(cluster.grain(Order, "a").be(1), cluster.grain(Note, "a").be(1))
    began = time.perf_counter()
    progress = await Searches(cluster).add_to_indexes(AddToIndexes("order"))
    while progress.is_running:
        await asyncio.sleep(0.1)
    assert not progress.problem, progress.problem
    return progress.added / (time.perf_counter() - began)


async def _pages_and_saves(
    database: str, cluster: Cluster, effort: Effort, bare_page: Callable[[int], Awaitable[object]]
) -> list[Row]:
    grains, count = effort.operations(GRAINS), effort.operations(200)
    starts = itertools.count(step=997)
    results = await interleave(
        [
            one_by_one("floor", count, bare_page),
            one_by_one("page", count, lambda _: _page(cluster, grains, next(starts))),
            one_by_one("save", count, cluster.grain(Order, "a").be),
            one_by_one("save without", count, cluster.grain(Note, "a").be),
        ],
        rounds=10 * effort.rounds,  # short ones: the speed of a shared machine changes within seconds
    )
    return [
        Row.of(
            f"{database}: find {PAGE} of {grains:,} grains, in order",
            1e3 * results["page"].latency_s(0.5),
            "ms",
            Target(at_most=5.0),
            floor=1e3 * results["floor"].latency_s(0.5),
            note=f"p99 {1e3 * results['page'].latency_s(0.99):.2f} ms",
        ),
        Row.of(
            f"{database}: saves of an indexed field",
            results["save"].rate,
            "/s",
            Target(ratio_at_least=0.8),
            floor=results["save without"].rate,
            ratio=results["save"].ratio_to(results["save without"]),
        ),
    ]


async def _store_in_redis(url: str, grains: int) -> None:
    """Store grains as a member without indexes has left them."""
    storage = RedisIdentityStorage(url, shards=1)
    await storage.start("bench", LeaseTerms(600, 600, 0), operation_timeout_s=30)
    lease = await storage.join(0, FORMER, "n", "h:1", 0)
    for first in range(0, grains, AT_ONCE):
        keys = [f"order/user-{number:08}" for number in range(first, min(first + AT_ONCE, grains))]
        claims = [(key, number + 1) for number, key in enumerate(keys, start=first)]
        granted = await storage.claim(0, FORMER, "n", claims, generation=lease.generation)
        writes = []
        for number, (key, reply) in enumerate(zip(keys, granted, strict=True), start=first):
            assert isinstance(reply, Claimed), reply
            write = Write({"number": msgspec.msgpack.encode(number)})
            writes.append(storage.write(0, key, FORMER, reply.token, 0, write))
        await asyncio.gather(*writes)
        await storage.release(0, FORMER, [(key, reply.token) for key, reply in zip(keys, granted, strict=True)])  # type: ignore[union-attr]
    await storage.leave(0, FORMER, "n")
    await storage.stop()


async def _store_in_postgres(connection: Any, grains: int) -> None:
    """Copy grains into the tables: one in fifty as a member without indexes has left it, the others with entries."""
    indexes = indexes_of(Order)
    for first in range(0, grains, COPIED_AT_ONCE):
        records, values, entries = [], [], []
        for number in range(first, min(first + COPIED_AT_ONCE, grains)):
            key, index = f"order/user-{number:08}", indexes.of(lambda _, number=number: number)  # type: ignore[misc]
            records.append(("bench", key, 1, 1, index.versions if number % 50 else ""))
            values.append(("bench", key, "number", msgspec.msgpack.encode(number)))
            if number % 50:
                entries += [("bench", key, name, entry_of(key, name, one or b"")) for name, one in index.values.items()]
        for table, copied in (("grains", records), ("values", values), ("index_entries", entries)):
            await connection.copy_records_to_table(f"dbgrains_{table}", records=copied)
    await connection.execute("VACUUM ANALYZE")
