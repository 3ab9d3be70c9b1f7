"""Sampling of a bank's memory and data size, which continues through restarts and failovers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import asyncpg
import psutil
from redis.asyncio import Redis, RedisError

from tests.long.chaos.bank_databases import BankPostgres, BankRedis
from tests.long.chaos.deployment import Deployment
from tests.long.chaos.member import now

INTERVAL_S = 1.0
TIMEOUT_S = 2.0


@dataclass(frozen=True)
class Sample:
    at: float
    members: dict[str, int]
    """The resident memory of each running member in bytes, by node name."""
    database: int | None
    """The size of the primary's data in bytes, or None if the primary is unavailable."""


@asynccontextmanager
async def sampling(deployment: Deployment) -> AsyncIterator[list[Sample]]:
    """Yield a list that grows by about one sample per second."""
    samples = []

    async def record() -> None:
        while True:
            samples.append(Sample(now(), _memory(deployment), await _data_size(deployment.servers)))
            await asyncio.sleep(INTERVAL_S)

    recording = asyncio.create_task(record())
    try:
        yield samples
    finally:
        recording.cancel()
        with suppress(asyncio.CancelledError):
            await recording


def _memory(deployment: Deployment) -> dict[str, int]:
    sizes = {}
    for node, member in deployment.members.items():
        with suppress(psutil.NoSuchProcess):
            if member.exit_code is None and (size := psutil.Process(member.pid).memory_info().rss):  # 0 for a zombie
                sizes[node] = size
    return sizes


async def _data_size(servers: BankRedis | BankPostgres) -> int | None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await (_redis_size(servers) if isinstance(servers, BankRedis) else _postgres_size(servers))
    except OSError, RedisError, asyncpg.PostgresError, asyncpg.InterfaceError:
        return None


async def _redis_size(servers: BankRedis) -> int:
    primary = await asyncio.to_thread(servers.primary)
    async with Redis.from_url(primary.url) as connection:
        return (await connection.info("memory"))["used_memory"]


async def _postgres_size(servers: BankPostgres) -> int:
    connection = await asyncpg.connect(servers.primary.url)
    try:
        return await connection.fetchval("SELECT pg_database_size(current_database())")
    finally:
        connection.terminate()
