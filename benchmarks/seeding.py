"""Disposable databases that are filled in bulk, with copies of grains that a real member has stored.

    async with a_database("redis", "shop") as database:
        async with Cluster("shop", kinds=[Order], **database.options) as cluster:
            await cluster.grain(Order, TEMPLATE).fulfil()
        await database.copy("order.fulfil", 100_000)

A copy has the template's values, maps, index entries, reminders and jobs. Values are not decoded, so the copies of a
run share its random seed and the keys of its steps. docs/reference/formats.md describes the layouts.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias
from uuid import UUID

import asyncpg
from redis.asyncio import Redis

from benchmarks.report import report_skipped
from dbgrains.backends.postgres.reminders import queue_of
from dbgrains.backends.redis.reminders import ReminderKeys
from dbgrains.model.identity import shard_of
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis

STORES: Final = {"redis": "Redis", "postgres": "PostgreSQL"}
"""The title of each store, by its argument of `Cluster`."""

TEMPLATE: Final = "T" * 36
"""The identity of the grains to copy. It is as long as a UUID."""

TABLES: Final = [f"dbgrains_{name}" for name in ("grains", "values", "entries", "index_entries", "reminders")]

BATCH: Final = 2000

_FOR_EACH_IDENTITY: Final = f"""
-- Runs the command in ARGV once for each identity in KEYS.
for _, identity in ipairs(KEYS) do
    local command = {{}}
    for i, word in ipairs(ARGV) do
        local is_source = i == 2 and ARGV[1] == 'COPY'
        command[i] = is_source and word or string.gsub(word, '{TEMPLATE}', identity)
    end
    redis.call(unpack(command))
end
"""


def identity_of(number: int) -> str:
    """The identity of a copy. Consecutive numbers are scattered like random UUIDs, which matters to a B-tree."""
    return str(UUID(int=(number + 1) * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128))


class RedisDatabase:
    """The data of one cluster, in a Redis with one shard."""

    def __init__(self, url: str, cluster: str, client: Any) -> None:
        self.options: dict[str, Any] = {"redis": url}
        self._client = client
        self._tag = f"{{dg:{cluster}:0}}"
        self._reminder_keys = ReminderKeys(cluster, shards=1)

    async def size_bytes(self) -> int:
        """The memory that counts toward `maxmemory`."""
        return int((await self._client.info("memory"))["used_memory"])

    async def count_indexed(self, prefix: bytes) -> int:
        """The number of index entries that start with `prefix`."""
        return int(await self._client.zlexcount(f"{self._tag}:X", b"[" + prefix, b"(" + prefix + b"\xff"))

    async def copy(self, kind: str, count: int) -> None:
        """Store `count` copies of the template of `kind`. Their jobs are due a microsecond apart."""
        commands: list[tuple[Any, ...]] = []
        pending: dict[str, float] = {}
        for key in await self._client.keys(f"{self._tag}:[SEOR]*:{kind}/{TEMPLATE}*"):
            if key.startswith(f"{self._tag}:R:".encode()):
                commands += [("HSET", key, *entry) for entry in (await self._client.hgetall(key)).items()]
                pending |= await self._pending_entries(key.decode().removeprefix(f"{self._tag}:R:"))
            else:
                commands.append(("COPY", key, key))
        if not commands:
            raise LookupError(f"cannot copy {kind}/{TEMPLATE}: it has no stored data")
        indexed = await self._client.zrangebylex(f"{self._tag}:X", f"[{kind}/", f"({kind}/~")
        commands += [("ZADD", f"{self._tag}:X", 0, entry) for entry in indexed if TEMPLATE.encode() in entry]
        for first in range(0, count, BATCH):
            numbers = range(first, min(count, first + BATCH))
            identities = [identity_of(number) for number in numbers]
            for command in commands:
                await self._client.eval(_FOR_EACH_IDENTITY, len(identities), *identities, *command)
            await self._enqueue_copies(pending, numbers)

    async def _pending_entries(self, grain: str) -> dict[str, float]:
        entries = self._client.zscan_iter(self._queue_of(grain), match=f"{grain}|*", count=BATCH)
        return {entry.decode(): at_us async for entry, at_us in entries}

    async def _enqueue_copies(self, pending: dict[str, float], numbers: range) -> None:
        queues: dict[str, dict[str, float]] = {}
        for template, at_us in pending.items():
            for number in numbers:
                entry = template.replace(TEMPLATE, identity_of(number))
                queues.setdefault(self._queue_of(entry.partition("|")[0]), {})[entry] = at_us + number
        for queue, entries in queues.items():
            await self._client.zadd(queue, entries)

    def _queue_of(self, grain: str) -> str:
        return self._reminder_keys.queue(shard_of(grain, self._reminder_keys.queues))


class PostgresDatabase:
    """The data of one cluster, in a PostgreSQL that has no other."""

    def __init__(self, dsn: str, cluster: str, connection: Any) -> None:
        self.options: dict[str, Any] = {"postgres": dsn}
        self._cluster, self._connection = cluster, connection

    async def size_bytes(self) -> int:
        """The size of the grains' tables, with their indexes."""
        query = "SELECT sum(pg_total_relation_size(to_regclass(name))) FROM unnest($1::text[]) AS name"
        return int(await self._connection.fetchval(query, TABLES))

    async def count_indexed(self, prefix: bytes) -> int:
        """The number of index entries that start with `prefix`."""
        query = "SELECT count(*) FROM dbgrains_index_entries WHERE cluster = $1 AND entry >= $2 AND entry < $3"
        return int(await self._connection.fetchval(query, self._cluster, prefix, prefix + b"\xff"))

    async def copy(self, kind: str, count: int) -> None:
        """Store `count` copies of the template of `kind`. Their jobs are due a microsecond apart."""
        grain = f"{kind}/{TEMPLATE}"
        stored = {
            table: rows
            for table in TABLES
            if await self._connection.fetchval("SELECT to_regclass($1)::text", table)
            and (rows := await self._connection.fetch(f"SELECT * FROM {table} WHERE starts_with(grain, $1)", grain))
        }
        if not stored:
            raise LookupError(f"cannot copy {grain}: it has no stored data")
        for table, rows in stored.items():
            await self._connection.copy_records_to_table(table, records=_copies([dict(row) for row in rows], count))
            await self._connection.execute(f"ANALYZE {table}")


def _copies(rows: list[dict[str, Any]], count: int) -> Iterator[tuple[Any, ...]]:
    for number in range(count):
        identity = identity_of(number)
        for template in rows:
            row = template | {"grain": template["grain"].replace(TEMPLATE, identity)}
            if "entry" in row:
                row["entry"] = row["entry"].replace(TEMPLATE.encode(), identity.encode())
            if "plan" in row:
                row["plan"] = row["plan"].replace(TEMPLATE, identity)
                row["queue"] = queue_of(row["grain"])
                row["at_us"] += number
            yield tuple(row.values())


Database: TypeAlias = RedisDatabase | PostgresDatabase


def installed_stores() -> list[str]:
    """The keys of `STORES` whose servers are installed."""
    if binaries():
        return list(STORES)
    report_skipped("PostgreSQL", "it is not installed")
    return ["redis"]


@asynccontextmanager
async def a_database(store: str, cluster: str) -> AsyncIterator[Database]:
    """Run an empty server without fsync. Prefers the system's Redis, whose allocator is the one used in production."""
    if store == "redis":
        server_type = DebianRedis if DebianRedis.binary() else EmbeddedRedis
        async with server_type(skip_quarantine=True) as redis, Redis.from_url(redis.url) as client:
            yield RedisDatabase(redis.url, cluster, client)
        return
    with PostgresServer(settings=["shared_buffers=256MB", "max_connections=100"]) as postgres:
        connection = await asyncpg.connect(postgres.dsn)
        try:
            yield PostgresDatabase(postgres.dsn, cluster, connection)
        finally:
            await connection.close()
