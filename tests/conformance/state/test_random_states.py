"""Random state operations on a failing store, compared with a model: in memory, Redis and PostgreSQL."""

import asyncio
import os
import random
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterStateError,
    LeaseConfig,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
)
from dbgrains.state import session
from dbgrains.testing import virtual_clock
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.state.random_states import FaultyStates, Notebook, note_together, run_programs
from tests.conformance.state.random_transactions import HISTORIES, Ledger, all_calls_delivered, run_rounds
from tests.support.progress import say

pytestmark = pytest.mark.slow

PROGRAMS = 60
"""Per store, from the run's seed."""

MINUTES = float(os.environ.get("DBGRAINS_STATE_MINUTES", "0"))
"""More programs follow until this time is over."""

PROGRAMS_PER_GRAIN = 10


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "RETRY_S", 0.001)


@asynccontextmanager
async def cluster_with(faults: FaultyStates, **parts: object) -> AsyncIterator[Cluster]:
    extensions = [*parts.pop("extensions", ()), faults]  # type: ignore[misc]
    async with Cluster(
        f"c{uuid.uuid4().hex[:12]}", kinds=[Notebook, Ledger], extensions=extensions, **parts
    ) as cluster:  # type: ignore[arg-type]
        yield cluster


async def wait_for_index(cluster: Cluster) -> None:
    """The first search builds the index, and fails if that takes long."""
    async with asyncio.timeout(60):
        while True:
            with suppress(ClusterStateError):
                await cluster.find(Notebook, Notebook.count == 0).count()
                return
            await asyncio.sleep(0.05)


async def compare(seed: int, *, connects: bool = False, **parts: object) -> None:
    """Run programs from `seed` on, on several grains."""
    rng, faults = random.Random(seed), FaultyStates(seed)
    HISTORIES.clear()
    number, until = 0, time.monotonic() + 60 * MINUTES
    async with cluster_with(faults, **parts) as cluster:
        await wait_for_index(cluster)
        while number < PROGRAMS or time.monotonic() < until:
            notebook = cluster.grain(Notebook, str(number), timeout=30)
            seeds = [rng.getrandbits(32) for _ in range(PROGRAMS_PER_GRAIN)]
            await run_programs(notebook, faults, seeds, connects=connects)
            await note_together(notebook, faults, [f"{number}-{one}" for one in range(8)])
            await run_rounds(cluster.grain(Ledger, str(number), timeout=30), faults, seeds, connects=connects)
            number += PROGRAMS_PER_GRAIN
        async with asyncio.timeout(120):
            while not all_calls_delivered():
                await asyncio.sleep(0.05)
    say(f"{number:,} programs and as many rounds of transactions without a difference")


async def test_in_memory(seed: int):
    await compare(seed, lookup=SingleNodeIdentityLookup())


@pytest.mark.thorough
async def test_in_redis(seed: int, valkey: RedisServer):
    # The programs need complete responses even on a busy machine: the model does not cover an expired lease.
    await compare(seed, redis=valkey.url, config=replace(ClusterConfig.for_tests(), lease=LeaseConfig()))


@pytest.mark.thorough
async def test_in_redis_cluster(seed: int, cluster_servers):
    await compare(seed, redis=cluster_servers.url, config=replace(ClusterConfig.for_tests(), lease=LeaseConfig()))


@pytest.mark.thorough
@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_in_postgresql(seed: int, postgres: PostgresServer):
    states = PostgresStateStore(postgres.dsn)
    extensions = [states, Reminders(states.reminder_store())]
    await compare(seed, connects=True, lookup=SingleNodeIdentityLookup(), extensions=extensions)


@pytest.mark.parametrize("number", range(4))
def test_transactions_in_virtual_time(seed: int, number: int):
    """Virtual time makes a failure reproducible from the seed, and timeouts free."""

    async def scenario() -> None:
        rng = random.Random(seed + number)
        faults = FaultyStates(rng.getrandbits(32))
        HISTORIES.clear()
        async with cluster_with(faults) as cluster:
            for name in "abcde":
                seeds = [rng.getrandbits(32) for _ in range(20)]
                await run_rounds(cluster.grain(Ledger, name, timeout=30), faults, seeds, connects=False)
            await asyncio.sleep(120)
            assert all_calls_delivered()

    virtual_clock.run(scenario())
