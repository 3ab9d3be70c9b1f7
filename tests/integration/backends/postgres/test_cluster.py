"""`Cluster(postgres=...)`, with and without Redis, and members that disagree on their databases."""

import asyncio
import json
import os
import uuid
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    Grain,
    PartitionIdentityLookup,
    PostgresProvider,
    PostgresStateStore,
    PostgresSubscriberStore,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StorageConfigError,
    StorageUnavailableError,
    SyncCluster,
    Topics,
    transaction,
    workflow,
)
from dbgrains.config import TopicsConfig
from dbgrains.core.cluster.internals import internals
from dbgrains.extensions.rebalancing.rules import has_clearly_more
from dbgrains.lookups.process_lock import LockOwner, ProcessLock
from dbgrains.testing.postgres_server import binaries
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from dbgrains.testing.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    @transaction
    async def add(self, cents: int) -> int:
        self.balance.value += cents
        return self.balance.value

    async def host(self) -> str:
        return self.context.system.id

    async def on_receive(self, news: str) -> None: ...


class Loan(Grain):
    @workflow
    async def grant(self, account: Account) -> int:
        await account.add(1)
        return await account.add(await workflow.wait("amount", int))


member = partial(Cluster, "bank", kinds=[Account])


def ada(cluster):
    return cluster.grain(Account, "ada", timeout=40)


async def deposit(cluster):
    return await ada(cluster).add(1)


async def schedule(cluster):
    return await cluster.outbox.options(attempts=5).call_later(timedelta(days=1), ada(cluster).add, 1)


async def subscribe(cluster):
    await cluster.subscribe("news", ada(cluster), guarantee="at_most_once")


async def rejection(**options):
    with pytest.raises(StorageConfigError) as raised:
        async with member(**options):
            pass
    return str(raised.value)


async def execute(url, statement):
    connection = await asyncpg.connect(url)
    try:
        await connection.execute(statement)
    finally:
        await connection.close()


@pytest.fixture
async def postgres(server):
    name = f"d{uuid.uuid4().hex}"
    await execute(server.dsn, f"CREATE DATABASE {name}")
    return server.dsn.replace("/postgres?", f"/{name}?")


@pytest.fixture
def redis_server():
    with EmbeddedRedis(skip_quarantine=True) as server:
        yield server


@pytest.fixture
def redis(redis_server):
    return redis_server.url


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"postgres": " "}, "empty string"),
        ({"postgres": "redis://localhost"}, "postgres"),
        ({"postgres_connections": 2}, "postgres_connections"),
        ({"extensions": [PostgresStateStore("postgresql:///bank")]}, "remove one"),
    ],
)
def test_bad_arguments_are_rejected(options, message):
    with pytest.raises(ConfigError, match=message):
        member(**{"postgres": "postgresql:///bank", **options})


@pytest.mark.slow
@pytest.mark.parametrize(("store", "data"), [(deposit, "state"), (schedule, "reminders"), (subscribe, "subscriptions")])
async def test_adding_postgres_hides_no_data(redis, postgres, store, data):
    async with member(redis=redis) as cluster:
        await store(cluster)

    assert f"only Redis has its {data}" in await rejection(redis=redis, postgres=postgres)
    async with member(redis=redis) as cluster:
        assert await deposit(cluster)


@pytest.mark.gate
async def test_error_explains_merging_databases(redis, postgres):
    async with member(redis=redis, extensions=[PostgresStateStore(postgres)]) as cluster:
        await deposit(cluster)
        await schedule(cluster)

    error = await rejection(redis=redis, postgres=postgres)

    assert "export --program" in error
    assert "empty database" in error


@pytest.mark.slow
async def test_postgres_cannot_be_added_while_members_run(redis, postgres):
    async with member(redis=redis):
        assert "running members" in await rejection(redis=redis, postgres=postgres)

    async with member(redis=redis, postgres=postgres) as cluster:
        assert await deposit(cluster) == 1


@pytest.mark.gate
async def test_mismatched_members_are_rejected(redis, postgres, server):
    async with member(redis=redis, postgres=postgres) as cluster:
        await deposit(cluster)

        assert "add postgres=" in await rejection(redis=redis)
        assert "same redis=" in await rejection(postgres=postgres)
        assert "another PostgreSQL" in await rejection(redis=redis, postgres=server.dsn)
        assert await deposit(cluster) == 2


@pytest.mark.slow
async def test_error_explains_return_to_redis(redis, redis_server, postgres):
    async with member(redis=redis, postgres=postgres):
        error = await rejection(redis=redis)

    redis_server.command(*error.partition("run in Redis: ")[2].split())

    async with member(redis=redis) as cluster:
        assert await deposit(cluster) == 1


@pytest.mark.thorough
async def test_members_start_together(redis, postgres):
    members = [member(redis=redis, postgres=postgres) for _ in range(4)]
    try:
        await asyncio.gather(*(one.start_member() for one in members))

        assert [await deposit(one) for one in members] == [1, 2, 3, 4]
    finally:
        await asyncio.gather(*(one.shutdown() for one in members))


@pytest.mark.thorough
async def test_replacing_redis_requires_stopped_members(redis, postgres):
    with EmbeddedRedis(skip_quarantine=True) as other:
        async with member(redis=redis, postgres=postgres) as cluster:
            await deposit(cluster)
            job = await schedule(cluster)
            assert "another Redis" in await rejection(redis=other.url, postgres=postgres)

        async with member(redis=other.url, postgres=postgres) as cluster:
            assert await deposit(cluster) == 2
            assert await cluster.outbox.status(job) is not None


@pytest.mark.thorough
async def test_member_joins_after_redis_data_loss(redis, redis_server, postgres):
    async with member(redis=redis, postgres=postgres) as first:
        await deposit(first)
        redis_server.command("FLUSHALL")

        async with member(redis=redis, postgres=postgres) as second:
            assert await deposit(second) == 2


@pytest.mark.thorough
@pytest.mark.parametrize("setup", ["argument", "separate stores"])
async def test_error_explains_adding_redis(redis, postgres, setup):
    separate = {"provider": PostgresProvider(postgres), "extensions": [PostgresStateStore(postgres)]}
    options = {"postgres": postgres} if setup == "argument" else separate
    async with member(lookup=PartitionIdentityLookup(), **options) as cluster:
        await deposit(cluster)

    error = await rejection(redis=redis, postgres=postgres)
    await execute(postgres, error.partition("and run: ")[2])

    async with member(redis=redis, postgres=postgres) as cluster:
        assert await deposit(cluster) == 2


@pytest.mark.thorough
async def test_separate_stores_roll_over_and_back(redis, postgres):
    def separate():
        states = PostgresStateStore(postgres)
        stores = [states, Reminders(states.reminder_store()), Topics(PostgresSubscriberStore(postgres))]
        return member(redis=redis, extensions=stores)

    async with separate() as old:
        await deposit(old)
        job = await schedule(old)
        async with member(redis=redis, postgres=postgres) as new:
            await old.shutdown()

            assert await deposit(new) == 2
            assert await new.outbox.status(job) is not None
            async with separate() as back:
                assert await deposit(back) == 3


@pytest.mark.thorough
async def test_grains_are_rebalanced_without_redis(postgres):
    async with member(postgres=postgres) as first:
        accounts = [first.grain(Account, str(number), timeout=40) for number in range(80)]
        await asyncio.gather(*(one.add(1) for one in accounts))

        async with member(postgres=postgres) as second:
            await until(lambda: len(first.members) == 2)
            choose = partial(internals(first).node.choose_member, "account")
            share = {number for number in range(80) if choose(str(number)).id == second.system.id}
            even = next(count for count in range(80) if not has_clearly_more(80 - count, count))
            expected = min(len(share), even)
            await until(lambda: sum(one.kind == "account" for one in second.activations()) >= expected, timeout=60)

            migrated = {number for number, one in enumerate(accounts) if await one.host() == second.system.id}
            assert len(migrated) >= expected
            assert migrated <= share
            assert await asyncio.gather(*(one.add(1) for one in accounts)) == [2] * 80


@pytest.mark.thorough
async def test_member_continues_after_database_crash(server, postgres):
    async with member(postgres=postgres) as cluster:
        await deposit(cluster)

        await asyncio.to_thread(server.stop, crashes=True)
        await asyncio.to_thread(server.start)

        async with member(postgres=postgres) as second:
            assert await deposit(second) == 2


@pytest.mark.thorough
async def test_run_is_unavailable_only_during_outage(server, postgres, caplog):
    alone = partial(member, kinds=[Account, Loan], postgres=postgres)
    async with alone(lookup=SingleNodeIdentityLookup()) as cluster:
        run = await cluster.grain(Loan, "1", timeout=40).grant.start(ada(cluster))

        await asyncio.to_thread(server.stop, crashes=True)
        try:
            with pytest.raises(StorageUnavailableError):
                await cluster.grain(Loan, "2").grant.options(key="inactive").run.cancel()
        finally:
            await asyncio.to_thread(server.start)

    async with alone(lookup=SingleNodeIdentityLookup()) as cluster:
        run = cluster.workflow(run.id, int)
        await run.signal("amount", 10)
        assert await run.result() == 11
    assert "AttributeError" not in caplog.text


@pytest.mark.thorough
def test_sync_cluster_restarts(server):
    cluster = SyncCluster("sync", kinds=[Account], postgres=server.dsn, extensions=[Reminders(calls_max=5), Topics()])
    with cluster:
        ada(cluster).add(1)
        job = cluster.run(schedule(cluster.cluster))

    with cluster:
        assert ada(cluster).add(1) == 2
        assert cluster.run(cluster.cluster.outbox.status(job)) is not None


@pytest.mark.slow
@pytest.mark.parametrize("store", [schedule, subscribe])
async def test_mixed_memory_and_persistent_stores_warn(postgres, store, caplog):
    for options in ({}, {"postgres": postgres, "lookup": SingleNodeIdentityLookup()}):
        async with member(**options) as cluster:
            await store(cluster)

    async with member(extensions=[PostgresStateStore(postgres)]) as cluster:
        await deposit(cluster)
        assert "are in memory" not in caplog.text
        await store(cluster)
        await store(cluster)

    assert caplog.text.count("are in memory") == 1


@pytest.mark.gate
async def test_only_provably_dead_member_is_removed_early(postgres, tmp_path):
    async with member(postgres=postgres, config=ClusterConfig(process_lock_folder=str(tmp_path))) as cluster:
        registry = cluster.provider.registry
        addresses = {id: f"127.0.0.1:{free_port()}" for id in ("alive.1", "dead.1")}
        for id, address in addresses.items():
            registration = {"address": address, "member": {"address": address}, "found": 0, "beats": 1, "ttl_s": 600}
            await registry.write(id, json.dumps(registration).encode(), "")
        alive, dead = (ProcessLock(tmp_path, "bank", LockOwner(*owner)) for owner in addresses.items())
        copy_of_alive = ProcessLock(tmp_path, "bank", LockOwner("alive.1", "another address"))

        async def is_removed():
            return "dead.1" not in await registry.read()

        for lock in (copy_of_alive, dead):
            os.close(lock._descriptor)  # as the kernel does when a process exits

        await until(is_removed, timeout=30)
        assert "alive.1" in await registry.read()
        alive.release()


@pytest.mark.slow
def test_unused_lock_directory_warns(tmp_path, caplog):
    config = ClusterConfig(process_lock_folder=str(tmp_path))
    member(postgres="postgresql:///bank", config=config)
    assert "process_lock_folder" not in caplog.text

    member(redis="redis://localhost", lookup=PartitionIdentityLookup(), config=config)

    assert "process_lock_folder has no effect" in caplog.text


@dataclass
class Closed:
    ticket: int


@pytest.mark.gate
async def test_single_node_persists_topics_without_connections(postgres):
    def desk():
        topics = Topics(keep={"events": 3600, "dead-letters": 3600}, config=TopicsConfig(deliveries_max=1))
        lookup = SingleNodeIdentityLookup()
        return Cluster("desk", postgres=postgres, lookup=lookup, extensions=[topics], messages=[Closed])

    async def reject(context):
        raise ValueError(context.message)

    async def first_of(cluster, topic):
        return (await anext(aiter(cluster.messages(topic, start="first")))).value

    async with desk() as cluster:
        await cluster.subscribe("events", reject, guarantee="at_least_once")
        await cluster.publisher().publish("events", Closed(7))
        await first_of(cluster, "dead-letters")

    async with desk() as cluster:
        assert cluster.remote is None
        assert await first_of(cluster, "events") == (await first_of(cluster, "dead-letters")).message == Closed(7)
