"""
The Redis scripts and their in-memory model return the same results for random operations.

The simulation uses this model as its database, so its results depend on this test. CI runs a sample;
`make twins` runs 20,000 operations on each server.
"""

import os
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
from redis.asyncio import Redis

from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.lookups.storage_model import CLUSTER, TERMS, TwinDatabase, Twins
from tests.conformance.support.storage_factories import OPERATION_TIMEOUT_S, FakeRedisFactory
from tests.support.redis_servers import ALL_SERVERS, Redis62, promote

pytestmark = pytest.mark.slow

OPERATIONS = int(os.environ.get("DBGRAINS_TWIN_OPERATIONS", "300"))
"""Per server, from the run's seed."""

ANSWERS = {
    *(f"renew {code}" for code in ("OK", "REGEN", "REVIVED", "LOST_DATA", "SWEPT", "KILLED", "DUPLICATE")),
    *(f"claim {kind}" for kind in ("Claimed", "Held", "Quarantined", "NoLease", "StaleRequest")),
    *(f"reassert {code}" for code in ("LOST", "MINE", "RESTORED", "BUSY")),
    *(f"write {code}" for code in ("OK", "FENCED", "CONFLICT", "OUTDATED")),
    *(f"sweep {code}" for code in ("DONE", "QUARANTINED", "ALIVE")),
}
"""What random operations must meet, or they test less than they seem to."""


class StillTime:
    """A clock that is frozen between operations and is advanced explicitly."""

    def __init__(self) -> None:
        self.microseconds = 1_800_000_000_000_000

    def __call__(self) -> float:
        return self.microseconds / 1e6


@asynccontextmanager
async def twins_on(client: Redis, make: object, seed: int) -> AsyncIterator[Twins]:
    database = TwinDatabase()
    server, memory = [], []
    for terms in TERMS:
        storage = make()  # type: ignore[operator]
        await storage.start(CLUSTER, terms, operation_timeout_s=OPERATION_TIMEOUT_S)
        server.append(storage)
        twin = MemoryIdentityStorage(database)
        await twin.start(CLUSTER, terms, operation_timeout_s=OPERATION_TIMEOUT_S)
        memory.append(twin)
    try:
        yield Twins(server, memory, database, client, random.Random(seed))
    finally:
        for storage in server:
            await storage.stop()
        await client.aclose()


async def on_fakeredis(monkeypatch: pytest.MonkeyPatch, seed: int, operations: int) -> set[str]:
    """Return the observations. The clock is frozen between operations, so a seed reproduces a run exactly."""
    factory = FakeRedisFactory(monkeypatch)
    time = StillTime()
    monkeypatch.setattr("fakeredis.commands_mixins.server_mixin.time.time", time)
    async with twins_on(factory.client(), factory.create, seed) as twins:
        twins.database.history_readable = False  # scripts cannot call INFO on fakeredis
        for _ in range(operations):
            time.microseconds += twins.rng.choice([1, 10, 1000, 5000, 12_000, 30_000])
            if twins.rng.random() < 0.02:
                time.microseconds += twins.rng.choice([-50_000, -3_600_000_000, 3_600_000_000, 200_000])
            if twins.rng.random() < 0.008:
                await twins.client.flushall()
                twins.database.flush()
            await twins.step()
        return set(twins.seen)


@pytest.mark.thorough
async def test_fakeredis_with_stepped_clock(monkeypatch: pytest.MonkeyPatch, seed: int):
    await on_fakeredis(monkeypatch, seed, OPERATIONS)


@pytest.mark.thorough
async def test_random_operations_cover_every_result(monkeypatch: pytest.MonkeyPatch):
    seen = await on_fakeredis(monkeypatch, 2, 2000)

    assert seen >= ANSWERS


async def on_server(server: RedisServer, seed: int, operations: int) -> None:
    client = Redis(port=server.port, protocol=2)
    await client.flushall()  # otherwise the server's uptime would shorten the first quarantine
    async with twins_on(client, lambda: RedisIdentityStorage(server.url), seed) as twins:
        for _ in range(operations):
            chance = twins.rng.random()
            if chance < 0.006:
                await client.flushall()
                twins.database.flush()
            elif chance < 0.012:
                promote(server)
                twins.database.restart()
            elif chance < 0.018:
                await client.execute_command("DEBUG", "CHANGE-REPL-ID")  # as when the first replica is attached
            await twins.step()


def with_debug(kind: Callable[..., RedisServer]) -> dict[str, str]:
    """The option that enables DEBUG. Redis 6.2 neither needs nor supports it."""
    return {} if kind is Redis62 else {"enable-debug-command": "yes"}


@pytest.mark.parametrize("kind", ALL_SERVERS)
async def test_real_server_with_data_loss(kind: Callable[..., RedisServer], seed: int):
    async with kind(options=with_debug(kind)) as server:
        await on_server(server, seed, OPERATIONS)
