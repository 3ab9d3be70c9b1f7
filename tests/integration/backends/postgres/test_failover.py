"""Multi-host URLs, synchronous commits and exports, on a real primary and standby."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import pytest
from typer.testing import CliRunner

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    PostgresStateStore,
    Reminders,
    State,
    StorageAuthError,
    StorageUnavailableError,
    transaction,
)
from dbgrains.backends.postgres.membership import PostgresRegistry
from dbgrains.backends.postgres.reminders import queue_of
from dbgrains.cli.application import application_for
from dbgrains.jobs.queue.store import Place
from dbgrains.testing.postgres_server import binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.postgres_standby import PostgresPair

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")]


class Till(Grain, transactional=False):
    total = State(int, default=0)

    @transaction
    async def pay(self) -> None:
        self.total.value += 1

    async def on_receive(self, news: str) -> None: ...


@pytest.fixture
def pair():
    with PostgresPair(synchronous=False) as pair:
        yield pair


@asynccontextmanager
async def store_on(url):
    store = PostgresStateStore(url, timeout_s=3)
    store.serve("shop")
    try:
        await store.pool.open()
        yield store
    finally:
        await store.detach()


async def ports(store, count=1):
    """The servers that `count` connections of the store reach."""
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(store.pool.connection()) for _ in range(count)]
        return {await connection.fetchval("SELECT inet_server_port()") for connection in connections}


def switch_over(pair):
    pair.primary.configure("default_transaction_read_only", "on")
    pair.catch_up()
    pair.promote()


async def test_pools_abandon_silent_host(pair):
    async with store_on(pair.url) as active, store_on(pair.url) as idle:
        assert await ports(active, 3) == await ports(idle, 3) == {pair.primary.port}

        with pair.primary.frozen():
            pair.promote()
            with pytest.raises(StorageUnavailableError):
                await ports(active)
            assert await ports(active, 3) == {pair.primary.port}

        assert await ports(idle, 3) == await ports(active, 5) == {pair.primary.port}


async def test_connection_errors_name_cause(pair):
    with pytest.raises(StorageAuthError):
        await PostgresStateStore(pair.url.replace("postgres@", "stranger@")).pool.open()

    async with store_on(pair.url) as store, store.pool.connection():
        with pair.primary.frozen(), pytest.raises(StorageUnavailableError, match="no answer in time"):
            await ports(store)


async def test_busy_connections_leave_read_only_host(pair):
    async with store_on(pair.url) as store:
        await ports(store, 3)
        async with store.pool.connection():
            switch_over(pair)
            with pytest.raises(StorageUnavailableError, match="read-only"):
                await store.reminder_store().cancel("till/front", "rent")

        assert await ports(store, 3) == {pair.primary.port}


async def test_member_list_follows_switchover(pair):
    member, client = PostgresRegistry(pair.primary.url), PostgresRegistry(pair.url)
    async with AsyncExitStack() as stack:
        for registry in (member, client):
            await registry.open("shop", 10)
            stack.push_async_callback(registry.close)
        await member.delete("old", await member.write("old", b"", ""))
        assert await client.read() == {}

        switch_over(pair)
        pair.primary.sql("INSERT INTO dbgrains_members VALUES ('shop', 'new', '1', '')")
        await client.read()

        assert list(await client.read()) == ["new"]


async def test_job_waits_for_synchronous_standby():
    with PostgresPair() as pair:
        async with store_on(pair.url) as store:
            jobs, job = store.reminder_store(), ("till/front", "invoice", "{}")
            await jobs.start("shop")
            requests = [
                lambda: jobs.add(*job, due_us=None, delay_us=0),
                lambda: jobs.set(*job, due_us=None, delay_us=0, keep=True),
                lambda: jobs.due(queue_of("till/front"), Place(), 10),
            ]
            pair.pause_replication()
            for request in (requests[0], *requests):
                with pytest.raises(StorageUnavailableError):
                    await request()
                pair.primary.wait_for("SELECT count(*) = 1 FROM dbgrains_reminders")

            pair.resume_replication()
            for request in requests:
                await request()
            assert pair.standby.sql("SELECT name FROM dbgrains_reminders") == "invoice"


async def test_duplicate_job_in_transaction_waits_for_standby():
    class Shop(Till):
        async def plan(self) -> str:
            return await self.outbox.options(key="rent").call_later(timedelta(hours=1), self.pay)

        @transaction
        async def plan_in_transaction(self) -> str:
            return await self.plan()

    with PostgresPair() as pair, EmbeddedRedis(skip_quarantine=True) as redis:
        states = PostgresStateStore(pair.url, timeout_s=3)
        extensions = [states, Reminders(states.reminder_store())]
        async with Cluster("shop", kinds=[Shop], redis=redis.url, extensions=extensions) as cluster:
            shop = cluster.grain(Shop, "front", timeout=60)
            await shop.pay()
            await asyncio.to_thread(pair.pause_replication)
            for request in (shop.plan, shop.plan_in_transaction):
                with pytest.raises(GrainError, match="StorageUnavailableError"):
                    await request()
                await asyncio.to_thread(pair.primary.wait_for, "SELECT count(*) = 1 FROM dbgrains_reminders")

            await asyncio.to_thread(pair.resume_replication)
            await asyncio.to_thread(pair.catch_up)
            assert await shop.plan_in_transaction() == await shop.plan()


async def test_export_only_reads(pair, tmp_path):
    async def export(name, url):
        given = ["export", "--cluster", "shop", "--postgres", url, "--out", str(tmp_path / name), "--json"]
        result = await asyncio.to_thread(CliRunner().invoke, application_for(given), given, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        report = json.loads(result.stdout)
        return report["grains"], report["topics"]

    async with Cluster("shop", kinds=[Till], postgres=pair.url) as cluster:
        await cluster.grain(Till, "front", timeout=60).pay()
        await cluster.subscribe("news", cluster.grain(Till, "front"), guarantee="at_most_once")
        await asyncio.to_thread(pair.pause_replication)
        await cluster.grain(Till, "back", timeout=60).pay()
    pair.primary.sql("CREATE ROLE analyst LOGIN; GRANT SELECT ON ALL TABLES IN SCHEMA public TO analyst")

    assert await export("role", pair.url.replace("postgres@", "analyst@")) == (2, 1)
    assert await export("standby", pair.standby.url) == (1, 1)
    assert await export("both", pair.primary.url.replace("@", f"@127.0.0.1:{pair.standby.port},")) == (2, 1)
