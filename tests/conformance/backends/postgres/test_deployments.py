"""PostgreSQL deployments: behind PgBouncer, after a failover, and with other roles and defaults."""

import asyncio
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    GrainError,
    Outcome,
    PartitionIdentityLookup,
    PostgresStateStore,
    PostgresSubscriberStore,
    SingleNodeIdentityLookup,
    StorageConfigError,
    StorageUnavailableError,
)
from dbgrains.backends.postgres import maps as postgres_maps
from dbgrains.backends.postgres import pool as postgres_pool
from dbgrains.backends.postgres import reminders as postgres_reminders
from dbgrains.interfaces.state_store import KeyRange, MapWrite, ReminderWrite, Write
from dbgrains.jobs.queue.store import Place, ReminderChange
from dbgrains.model.identity import ClusterIdentity, shard_of
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.conformance.backends.postgres.pgbouncer import running_pgbouncer
from tests.conformance.backends.postgres.till import Till, cluster_on
from tests.conformance.support.activation import Activation

pytestmark = [pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"), pytest.mark.thorough]


@pytest.fixture
async def database(server: PostgresServer) -> AsyncIterator[Any]:
    """A database of its own, by its owner; `dsn` is its address."""
    name = f"d{uuid.uuid4().hex[:12]}"
    admin = await asyncpg.connect(server.dsn)
    await admin.execute(f"CREATE DATABASE {name}")
    dsn = server.dsn.replace("/postgres?", f"/{name}?")
    connection = await asyncpg.connect(dsn)
    await connection.execute(
        "CREATE TABLE outbox (event text PRIMARY KEY);"
        "CREATE TABLE receipts (event text REFERENCES outbox DEFERRABLE INITIALLY DEFERRED)"
    )
    yield SimpleNamespace(dsn=dsn, name=name, execute=connection.execute, fetchval=connection.fetchval)
    await connection.close()
    await admin.execute(f"DROP DATABASE {name} WITH (FORCE)")
    await admin.close()


def store_on(dsn: str, **options: Any) -> PostgresStateStore:
    store = PostgresStateStore(dsn, **options)
    store.attach(SimpleNamespace(name="shop"))  # type: ignore[arg-type]
    return store


@pytest.fixture(
    params=["", "ignore_startup_parameters = idle_in_transaction_session_timeout"], ids=["refuses", "ignores"]
)
async def pgbouncer(server: PostgresServer, request: Any) -> AsyncIterator[str]:
    """The address of a PgBouncer that gives each transaction one of three connections."""
    port = 6432 + request.param_index
    async with running_pgbouncer(server, port, request.param):
        yield f"&port={port}"


async def test_defaults_work_behind_pgbouncer(database: Any, pgbouncer: str):
    async with asyncio.timeout(30), cluster_on(database.dsn + pgbouncer) as cluster:
        tills = [cluster.grain(Till, str(number), timeout=20) for number in range(20)]
        for _ in range(5):
            await asyncio.gather(*(till.pay(1) for till in tills))
        sold = await asyncio.gather(*(till.sell(str(number)) for number, till in enumerate(tills)))

    assert sold == [8] * 20
    assert await database.fetchval("SELECT count(*) FROM outbox") == 20


async def test_jobs_are_batched_behind_pgbouncer(database: Any, pgbouncer: str):
    store = store_on(database.dsn + pgbouncer)
    await (jobs := store.reminder_store()).start("shop")
    try:
        stored = await asyncio.gather(*(jobs.add(f"k/{n}", "job", "", due_us=None, delay_us=0) for n in range(40)))
        assert await asyncio.gather(*(jobs.get(job.grain, job.name) for job in stored)) == stored
        pages = await asyncio.gather(*(jobs.due(queue, Place(), 99) for queue in range(jobs.queues)))
        ends = [[ReminderChange(job, None) for _, job in page.due] for page in pages]
        await asyncio.gather(*(jobs.change(queue, changes) for queue, changes in enumerate(ends)))
    finally:
        await store.detach()

    assert await database.fetchval("SELECT count(*) FROM dbgrains_reminders") == 0


async def test_pgbouncer_works_without_redis(database: Any, pgbouncer: str):
    url = database.dsn + pgbouncer
    first, second = (Cluster("shop", kinds=[Till], postgres=url, postgres_connections=3) for _ in range(2))

    async with first, second, Cluster("shop", postgres=url, client=True) as client:
        sold = await asyncio.gather(*(client.grain(Till, name, timeout=40).sell(name) for name in "abcdefgh"))

    assert sold == [3] * 8


async def test_connection_limit_is_respected(database: Any):
    role = database.name
    await database.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 4; GRANT ALL ON SCHEMA public TO {role}")
    url = database.dsn.replace("postgres@", f"{role}@")
    member = Cluster("shop", kinds=[Till], postgres=url, postgres_connections=3)

    async with member, Cluster("shop", postgres=url, client=True) as client:
        tills = [client.grain(Till, str(number), timeout=40) for number in range(30)]
        paid = await asyncio.gather(*(till.pay(1) for till in tills))
        await asyncio.gather(*(client.publisher().publish(topic, "open") for topic in "abcdefgh"))

        assert paid == [1] * 30
        assert await database.fetchval("SELECT count(*) FROM pg_stat_activity WHERE usename = $1", role) == 4


PAYING_PROCESS = """
import asyncio, sys
from tests.conformance.backends.postgres.till import Till, cluster_on

async def main():
    async with cluster_on(sys.argv[1], timeout_s=30) as cluster:
        await cluster.grain(Till, "front", timeout=30).pay(1)

asyncio.run(main())
"""


@pytest.mark.timeout(120)
async def test_processes_start_behind_pgbouncer(database: Any, pgbouncer: str):
    for _ in range(2):  # each process numbers its prepared statements from 1
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PAYING_PROCESS, database.dsn + pgbouncer, cwd=Path(__file__).parents[4]
        )
        assert await process.wait() == 0

    async with cluster_on(database.dsn) as cluster:
        assert await cluster.grain(Till, "front").sum() == 2


async def test_maps_work_behind_pgbouncer(database: Any, pgbouncer: str):
    store = store_on(database.dsn + pgbouncer, timeout_s=20)
    await store.write(Activation(1), 0, Write({}, maps={"prices": MapWrite(entries={b"tea": b"3", b"pot": b"9"})}))
    await store.write(Activation(1), 1, Write({}, maps={"prices": MapWrite(entries={b"pot": None, b"cup": None})}))

    found = await asyncio.gather(*(store.read(Activation(1), "prices", [b"pot", b"tea"]) for _ in range(200)))

    assert found == [[None, b"3"]] * 200
    await store.detach()


async def test_batches_work_behind_pgbouncer(database: Any, pgbouncer: str):
    store = store_on(database.dsn + pgbouncer, timeout_s=20)
    grains = [Activation(1, cluster_identity=ClusterIdentity("k", str(number))) for number in range(300)]
    put = Write({"v": b"1"}, reminders={"job": ReminderWrite(due_us=1, at_us=1)})
    forget = Write(reminders={"job": ReminderWrite()}, forgets=True)
    await store.pool.open()

    for version, write in enumerate([put, forget]):
        await asyncio.gather(*(store.write(grain, version, write) for grain in grains))

        assert [one.values for one in await asyncio.gather(*map(store.open, grains))] == [write.values] * 300
    await store.detach()


async def test_nested_saves_work_with_exhausted_pool(database: Any):
    async with cluster_on(database.dsn) as cluster:
        calls = [cluster.grain(Till, str(number), timeout=20).forward(f"safe {number}") for number in range(30)]

        assert await asyncio.gather(*calls) == [1] * 30


async def test_poll_wakes_only_due_queue(database: Any):
    states = store_on(database.dsn)
    store = states.reminder_store()
    await store.start("shop")
    for number in range(50):
        await store.set(f"till/{number}", "later", "{}", due_us=None, delay_us=10**12, keep=False)
    waits = [asyncio.create_task(store.wait(queue, 60)) for queue in range(store.queues)]

    await store.set("till/0", "soon", "{}", due_us=None, delay_us=1_000_000, keep=False)
    due = waits[shard_of("till/0", store.queues)]
    await due

    assert [wait for wait in waits if wait.done()] == [due]
    store.pass_time(1)
    await asyncio.gather(*waits)
    await store.stop()
    await states.detach()


async def test_frozen_member_loses_topic_behind_pgbouncer(
    database: Any, pgbouncer: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(postgres_pool, "IDLE_S", 1)
    frozen, next_one = (PostgresSubscriberStore(database.dsn + pgbouncer) for _ in range(2))
    stands_still = asyncio.Event()

    async def stand_still(*_: Any) -> None:
        stands_still.set()
        await asyncio.Event().wait()

    for store in (frozen, next_one):
        await store.start("shop")
    epoch = (await frozen.open("news")).epoch
    monkeypatch.setattr(frozen, "_add", stand_still)
    change = asyncio.create_task(frozen.change("news", epoch, [], []))
    await stands_still.wait()

    assert (await next_one.open("news")).epoch > epoch

    change.cancel()
    await asyncio.gather(change, return_exceptions=True)
    for store in (frozen, next_one):
        await store.stop()


async def test_reads_work_with_exhausted_pool(database: Any):
    async with asyncio.timeout(20), cluster_on(database.dsn, connections=2) as cluster:
        tills = [cluster.grain(Till, str(number), timeout=20) for number in range(10)]

        assert await asyncio.gather(*(till.sell(str(number)) for number, till in enumerate(tills))) == [3] * 10
        assert await asyncio.gather(*(till.sell(f"again {number}") for number, till in enumerate(tills))) == [7] * 10


async def test_member_role_need_not_own_tables(database: Any):
    async with cluster_on(database.dsn) as cluster:
        await cluster.grain(Till, "door").pay(5)
    role = f"r{uuid.uuid4().hex[:12]}"
    dsn = database.dsn.replace("postgres@", f"{role}@")
    await database.execute(
        f"CREATE ROLE {role} LOGIN; GRANT SELECT, INSERT, DELETE ON ALL TABLES IN SCHEMA public TO {role}"
    )
    with pytest.raises(StorageConfigError, match=r"may not UPDATE in dbgrains_grains, .*GRANT SELECT"):
        await cluster_on(dsn).start_member()
    await database.execute(f"GRANT UPDATE ON ALL TABLES IN SCHEMA public TO {role}")

    await database.execute("BEGIN; LOCK TABLE dbgrains_reminders IN SHARE UPDATE EXCLUSIVE MODE")
    async with cluster_on(dsn) as cluster:
        assert await cluster.grain(Till, "door").pay(5) == 10
    await database.execute(f"COMMIT; DROP OWNED BY {role}; DROP ROLE {role}")


async def test_missing_tables_are_named(database: Any):
    role = f"r{uuid.uuid4().hex[:12]}"
    await database.execute(f"CREATE ROLE {role} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")

    with pytest.raises(StorageConfigError, match=r"needs dbgrains_grains, dbgrains_values, .* may not create them"):
        await cluster_on(database.dsn.replace("postgres@", f"{role}@")).start_member()

    await database.execute(f"DROP ROLE {role}")


async def test_former_primary_connection_is_dropped(database: Any):
    store = store_on(database.dsn, connections=1)
    version = (await store.open(Activation(1))).version
    async with store.pool.connection() as connection:
        await connection.execute("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")

    with suppress(StorageUnavailableError):  # before PostgreSQL 14, only a failed write reveals it
        await store.open(Activation(1))

    assert (await store.write(Activation(1), version, Write({"total": b"5"}))).version == version + 1
    await store.detach()


async def test_read_only_server_is_not_used(database: Any):
    await database.execute(f"ALTER DATABASE {database.name} SET default_transaction_read_only = on")

    with pytest.raises(StorageUnavailableError, match="no server there accepts writes"):
        await cluster_on(database.dsn).start_member()


async def test_missing_server_is_named():
    with pytest.raises(StorageUnavailableError, match=r"\(127\.0\.0\.1:1/shop\): nothing answers there") as caught:
        await cluster_on("postgresql://anna:s3cret@127.0.0.1:1/shop").start_member()

    assert "s3cret" not in str(caught.value)


def test_unknown_driver_option_is_rejected():
    with pytest.raises(ConfigError, match="got colour, which asyncpg"):
        PostgresStateStore("postgresql://localhost/shop", colour="red")


async def test_member_frozen_in_transaction_loses_grain(database: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(postgres_pool, "IDLE_S", 1)
    frozen, next_one = store_on(database.dsn), store_on(database.dsn, timeout_s=10)
    version = (await frozen.write(Activation(1), 0, Write({"total": b"4"}))).version
    transaction = await frozen.begin(Activation(1))
    await transaction.check(version)

    async with asyncio.timeout(8):
        assert (await next_one.open(Activation(2))).version == version

    with pytest.raises(StorageUnavailableError):
        await transaction.write(version, Write({"total": b"5"}))
    await transaction.end(commits=False)
    await frozen.detach()
    await next_one.detach()


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
async def test_default_isolation_level_is_irrelevant(database: Any, isolation: str):
    await database.execute(f"ALTER DATABASE {database.name} SET default_transaction_isolation = '{isolation}'")
    async with asyncio.timeout(30), cluster_on(database.dsn) as cluster:
        tills = [cluster.grain(Till, str(number), timeout=20) for number in range(30)]

        assert await asyncio.gather(*(till.pay(2) for till in tills)) == [2] * 30


async def test_rolled_back_commit_is_retryable(database: Any):
    await database.execute(f"ALTER DATABASE {database.name} SET default_transaction_isolation = 'serializable'")
    store = store_on(database.dsn)
    first, second = [await store.begin(Activation(1)) for _ in range(2)]
    for step in (first, second):
        await step.connection.fetch("SELECT * FROM outbox")
    for event, step in (("tea", first), ("milk", second)):
        await step.connection.execute("INSERT INTO outbox VALUES ($1)", event)
    await first.end(commits=True)

    with pytest.raises(StorageUnavailableError, match="SerializationError") as caught:
        await second.end(commits=True)

    assert not caught.value.was_sent
    await store.detach()


async def test_lost_commit_reply_leaves_outbox_call_in_doubt(database: Any):
    async with cluster_on(database.dsn) as cluster:
        await database.execute(
            "CREATE FUNCTION hang_up() RETURNS trigger LANGUAGE plpgsql AS"
            " 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(1); RETURN NULL; END';"
            "CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON dbgrains_reminders"
            " INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION hang_up()"
        )

        with pytest.raises(StorageUnavailableError) as caught:
            await cluster.outbox.call(cluster.grain(Till, "north").pay, 3)

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN


async def test_server_times_out_wait_for_queue(database: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(postgres_reminders, "IDLE_S", 1)
    async with (
        cluster_on(database.dsn, timeout_s=15) as cluster,
        cluster.reminders.store.states.pool.transaction() as holder,
    ):
        for queue in range(postgres_reminders.QUEUES):
            await postgres_reminders._lock(holder, "shop", queue)

        with pytest.raises(StorageUnavailableError, match="LockNotAvailableError"):
            await cluster.outbox.call(cluster.grain(Till, "north").pay, 3)


async def test_constraint_violation_is_not_outage(database: Any):
    async with cluster_on(database.dsn) as cluster:
        till = cluster.grain(Till, "door")
        await till.pay(5)
        for sale, text in ((till.refer(), "receipts_event_fkey"), (till.sell_twice("tea"), r"connection\.transaction")):
            with pytest.raises(GrainError, match=text) as error:
                await sale

            assert not error.value.retryable
        assert await till.pay(1) == 6


@pytest.mark.parametrize("lookup", [SingleNodeIdentityLookup, PartitionIdentityLookup])
async def test_lone_process_saves_after_restart(database: Any, lookup: Any):
    async with cluster_on(database.dsn, lookup()) as cluster:
        for name in "abc":
            await cluster.grain(Till, name).pay(1)
    await database.execute(
        "UPDATE dbgrains_grains SET token = token + 3600 * 1000 * 1000::bigint WHERE grain = 'till/a'"
    )

    async with cluster_on(database.dsn, lookup()) as cluster:
        for name in "cba":
            till = cluster.grain(Till, name)
            assert [await till.pay(1), await till.pay(1)] == [2, 3]


async def test_map_is_counted_and_cleared_in_chunks(database: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(postgres_maps, "PIECE", 3)
    store, activation = store_on(database.dsn), Activation(1)
    version = (await store.open(activation)).version
    for count in (0, 1, 3, 4, 10):
        keys = [bytes([number]) for number in range(count)]
        filled = Write(maps={"prices": MapWrite(dict.fromkeys(keys, b"1"))})
        version = (await store.write(activation, version, filled)).version

        assert await store.count(activation, "prices", KeyRange()) == count
        assert await store.count(activation, "prices", KeyRange(b"\x01", b"\x07")) == max(0, min(count, 7) - 1)
        version = (await store.write(activation, version, Write(maps={"prices": MapWrite(clears=True)}))).version
        assert await store.count(activation, "prices", KeyRange()) == 0
    await store.detach()


async def test_terminated_connection_is_replaced(database: Any):
    store = store_on(database.dsn, connections=1)

    for _ in range(3):
        step = await store.begin(Activation(1))
        with pytest.raises(StorageUnavailableError), store.pool.translated():
            await step.connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        await step.end(commits=False)

    assert (await store.open(Activation(1))).version == 0
    await store.detach()
