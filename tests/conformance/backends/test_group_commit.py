"""Group commit on real databases: writes share a request, and each has its own outcome."""

import asyncio
import uuid
from dataclasses import replace
from types import SimpleNamespace

import asyncpg
import pytest
from redis.crc import key_slot

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    Outcome,
    PostgresStateStore,
    RedisIdentityStorage,
    State,
    StateError,
    StorageCorruptError,
    StorageUnavailableError,
)
from dbgrains.backends.group_commit import VALUES_MAX
from dbgrains.backends.postgres.reminders import NOW, queue_lock, queue_of
from dbgrains.backends.postgres.write_statement import WriteStatement
from dbgrains.backends.redis.reminders import ReminderKeys
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, SaveCode, SaveReply, Write
from dbgrains.model.identity import ClusterIdentity
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.conformance.support.activation import Activation
from tests.integration.support.redis_storage import storage_on
from tests.long.chaos.proxy import Proxy, Way
from tests.support.claims import claim
from tests.support.redis_deployments import SentinelServers
from tests.support.redis_replica import paused, replicated
from tests.support.redis_servers import ALL_SERVERS, Redis62
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SAVED = SaveReply(SaveCode.OK, 2)


def new_name():
    return f"c{uuid.uuid4().hex[:12]}"


def together(*writes):
    return asyncio.gather(*writes, return_exceptions=True)


def with_job(payload):
    """A write of a value, a map entry and a job."""
    reminder = ReminderWrite(due_us=1, at_us=1, plan=payload.decode())
    return Write({"": payload}, maps={"m": MapWrite({b"key": payload})}, reminders={"job": reminder})


def in_one_queue(count):
    return [grain for grain in range(200) if queue_of(f"k/{grain}") == queue_of("k/0")][:count]


class RedisGrains:
    """The grains `k/0`, `k/1`, ..., each claimed and saved once."""

    def __init__(self, storage: RedisIdentityStorage):
        self.storage = storage
        self.tokens = []

    async def create(self, count):
        claims = await claim(self.storage, *((f"k/{grain}", grain + 1) for grain in range(count)))
        self.tokens = [claimed.token for claimed in claims]
        for grain in range(count):
            assert (await self.write(grain, Write({"": b"old"}), version=0)).code is SaveCode.OK
        return self

    def write(self, grain, write=None, *, version=1, older=0):
        write = write or Write({"": b"new %d" % grain})
        return self.storage.write(0, f"k/{grain}", "a", self.tokens[grain] - older, version, write)

    async def values(self):
        return [(await self.storage.open(0, f"k/{grain}")).values[""] for grain in range(len(self.tokens))]


class PostgresGrains:
    """The same in PostgreSQL. `batches` has the number of writes that each batch has applied."""

    def __init__(self, store: PostgresStateStore):
        self.store = store
        self.count = 0
        self.batches = []

    async def create(self, count):
        self.count = count
        for grain in range(count):
            assert (await self.write(grain, Write({"": b"old"}), version=0)).code is SaveCode.OK
        return self

    def activation(self, grain, older=0):
        return Activation(5 - older, cluster_identity=ClusterIdentity("k", str(grain)))

    def write(self, grain, write=None, *, version=1, older=0):
        return self.store.write(self.activation(grain, older), version, write or Write({"": b"new %d" % grain}))

    async def values(self):
        return [(await self.store.look(self.activation(grain))).values[""] for grain in range(self.count)]


async def check_independent_outcomes(grains):
    await grains.create(6)
    retried = Write({"": b"once"})
    assert await grains.write(4, retried) == SAVED

    first, fenced, conflict, second, retry, rival, last = await together(
        grains.write(0),
        grains.write(1, older=1),
        grains.write(2, version=7),
        grains.write(3, Write({"": b"\x00\xff", "more": b""}, maps={"m": MapWrite({b"key": b""})})),
        grains.write(4, retried),
        grains.write(0, Write({"": b"rival"})),
        grains.write(5),
    )

    assert first == second == retry == last == SAVED
    assert fenced.code is SaveCode.FENCED
    assert (conflict, rival) == (SaveReply(SaveCode.CONFLICT, 1), SaveReply(SaveCode.CONFLICT, 2))
    assert await grains.values() == [b"new 0", b"old", b"old", b"\x00\xff", b"once", b"new 5"]


def scripts_run(server):
    stats = server.reply_to("INFO", "commandstats")
    return int(stats.partition("cmdstat_evalsha:calls=")[2].partition(",")[0])


class TestRedis:
    @pytest.fixture(scope="class", params=ALL_SERVERS)
    @classmethod
    def server(cls, request):
        with request.param() as server:
            yield server

    @pytest.fixture
    async def grains(self, server):
        async with storage_on(server, cluster=new_name()) as storage:
            yield RedisGrains(storage)

    async def test_each_write_has_its_own_outcome(self, grains):
        await check_independent_outcomes(grains)

    async def test_writes_share_script_call_but_count_singly(self, server, grains):
        count = 2 * VALUES_MAX + 2
        await grains.create(count)
        before = scripts_run(server)

        assert await together(*map(grains.write, range(count))) == [SAVED] * count

        assert scripts_run(server) - before == 3
        assert grains.storage.operations["write"].succeeded == 2 * count
        assert await grains.values() == [b"new %d" % grain for grain in range(count)]

    async def test_batched_and_single_writes_store_same_data(self, server, grains):
        await grains.create(3)
        write = Write({"": b"1", "b": b"2"}, index=IndexWrite("~1234", {"b": b"x"}))

        await grains.write(0, write)
        await together(grains.write(1, write), grains.write(2, write))

        tag = f"{{dg:{grains.storage._cluster}:0}}"
        fields = ("V", "w", "d", "=b", "#b")
        alone, *batched = (server.reply_to("HMGET", f"{tag}:S:k/{grain}", *fields) for grain in range(3))
        assert batched == [alone, alone]
        assert server.reply_to("ZCARD", f"{tag}:X") == 3

    async def test_jobs_and_entries_share_script_call(self, server, grains):
        await grains.create(4)
        await together(grains.write(0, older=1), grains.write(1, older=1))  # the server caches the script
        before = scripts_run(server)

        replies = await together(
            grains.write(0, with_job(b"first")),
            grains.write(1, with_job(b"fenced"), older=1),
            grains.write(2, Write({"": b"duplicate"}, reminders={"job": ReminderWrite(before=1)})),
            grains.write(3, with_job(b"last")),
        )

        assert scripts_run(server) - before == 1
        assert [reply.code for reply in replies] == [SaveCode.OK, SaveCode.FENCED, SaveCode.OUTDATED, SaveCode.OK]
        assert await grains.values() == [b"first", b"old", b"old", b"last"]
        entries = [await grains.storage.read(0, f"k/{grain}", "m", [b"key"]) for grain in range(4)]
        assert entries == [[b"first"], [None], [None], [b"last"]]
        keys = ReminderKeys(grains.storage._cluster, 1)
        assert [server.reply_to("HLEN", keys.of(f"k/{grain}")[0]) for grain in range(4)] == [1, 0, 0, 1]

    async def test_corrupt_map_is_not_taken_for_duplicate_job(self, server, grains):
        await grains.create(2)
        cluster = grains.storage._cluster
        server.reply_to("HSET", ReminderKeys(cluster, 1).of("k/0")[0], "job", "7\n1\n{}\n{}")
        server.reply_to("SET", f"{{dg:{cluster}:0}}:E:m:k/0", "not a hash")
        finishing = Write(maps={"m": MapWrite({b"key": b""})}, reminders={"job": ReminderWrite(before=7)})

        corrupt, other = await together(grains.write(0, finishing), grains.write(1))

        assert isinstance(corrupt, StorageCorruptError)
        assert other == SAVED

    async def test_error_fails_only_its_own_write(self, server, grains):
        await grains.create(4)
        key = f"{{dg:{grains.storage._cluster}:0}}:S:k/1"
        server.reply_to("SET", key, "not a hash")

        first, corrupt, invalid, last = await together(
            grains.write(0), grains.write(1), grains.write(2, Write({"\ud800": b""})), grains.write(3)
        )

        assert first == last == SAVED
        assert isinstance(corrupt, StorageCorruptError)
        assert key in str(corrupt)
        assert isinstance(invalid, UnicodeEncodeError)

    async def test_full_server_accepts_only_removals(self, server, grains):
        await grains.create(3)
        server.reply_to("CONFIG", "SET", "maxmemory", "1")
        try:
            removed, *errors = await together(
                grains.write(0, Write({"": None})), grains.write(1), grains.write(2, with_job(b"new"))
            )
        finally:
            server.reply_to("CONFIG", "SET", "maxmemory", "0")

        assert removed == SAVED
        assert all(isinstance(error, StorageUnavailableError) and "OOM" in str(error) for error in errors)

    async def test_rejected_batch_applies_nothing(self, server, grains):
        if isinstance(server, Redis62):
            pytest.skip("Redis 6.2 ignores min-replicas-to-write in scripts")
        await grains.create(2)
        server.reply_to("CONFIG", "SET", "min-replicas-to-write", "1")
        try:
            errors = await together(grains.write(0), grains.write(1))
        finally:
            server.reply_to("CONFIG", "SET", "min-replicas-to-write", "0")

        assert all(isinstance(error, StorageUnavailableError) and "NOREPLICAS" in str(error) for error in errors)
        assert await grains.values() == [b"old", b"old"]

    async def test_lost_reply_leaves_each_write_in_doubt(self, server):
        async with (
            Proxy(server.port) as proxy,
            storage_on(proxy.url(server.url), cluster=new_name(), timeout_s=1, connections=1) as storage,
        ):
            grains = await RedisGrains(storage).create(3)
            await together(grains.write(0, older=1), grains.write(1, older=1))  # the server caches the script
            writes = [with_job(b"once") for _ in range(3)]

            def send():
                return together(*(grains.write(n, write, older=n == 2) for n, write in enumerate(writes)))

            proxy.loss = 1
            proxy.set(Way.LOSING_REPLIES)
            errors = await send()
            proxy.set(Way.OPEN)

            assert all(isinstance(error, StorageUnavailableError) and error.was_sent for error in errors)
            assert await grains.values() == [b"once", b"once", b"old"]
            assert [(reply.code, reply.version) for reply in await send()] == [
                (SaveCode.OK, 2), (SaveCode.OK, 2), (SaveCode.FENCED, 0),
            ]  # fmt: skip


@pytest.mark.thorough
async def test_replicated_batch_needs_replica():
    async with (
        replicated() as (primary, replica),
        storage_on(primary, timeout_s=2, durability="replicated") as storage,
    ):
        grains = RedisGrains(storage)
        await check_independent_outcomes(grains)

        with paused(replica):
            errors = await together(grains.write(1), grains.write(2, with_job(b"new")))

        assert all("no replica has confirmed" in str(error) and error.was_sent for error in errors)


@pytest.mark.thorough
async def test_batches_work_behind_sentinels():
    async with SentinelServers() as servers, storage_on(servers.url) as storage:
        await check_independent_outcomes(RedisGrains(storage))


@pytest.mark.thorough
async def test_batch_splits_during_slot_migration(cluster_servers):
    async with storage_on(cluster_servers.url, cluster="moving", shards=1) as storage:
        grains = RedisGrains(storage)
        await check_independent_outcomes(grains)
        slot = str(key_slot(b"{dg:moving:0}:M"))
        source = cluster_servers.server_of(int(slot))
        target = next(server for server in cluster_servers.servers if server is not source)
        target.reply_to("CLUSTER", "SETSLOT", slot, "IMPORTING", source.reply_to("CLUSTER", "MYID"))
        source.reply_to("CLUSTER", "SETSLOT", slot, "MIGRATING", target.reply_to("CLUSTER", "MYID"))
        keys = ("{dg:moving:0}:A:k/1", "{dg:moving:0}:S:k/1")
        source.reply_to("MIGRATE", "127.0.0.1", str(target.port), "", "0", "5000", "KEYS", *keys)

        assert await together(grains.write(1), grains.write(2)) == [SAVED, SAVED]
        assert (await grains.values())[1:3] == [b"new 1", b"new 2"]


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    async def deposit(self, *, retries: bool = False) -> int:
        balance = self.balance.value + 1
        try:
            await self.balance.save(balance)
        except StorageUnavailableError:
            if not retries:
                raise
            await self.balance.save(balance)
        return balance


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
class TestPostgres:
    @pytest.fixture(scope="class")
    @classmethod
    def server(cls):
        with PostgresServer() as server:
            yield server

    @pytest.fixture
    async def admin(self, server):
        connection = await asyncpg.connect(server.dsn)
        yield connection
        await connection.close()

    @pytest.fixture
    async def grains(self, server, monkeypatch):
        store = PostgresStateStore(server.dsn, connections=2, timeout_s=20)
        store.attach(SimpleNamespace(name=new_name()))
        grains, run = PostgresGrains(store), WriteStatement.run

        async def recording(statement, connection):
            saved = await run(statement, connection)
            if len(saved) > 1:
                grains.batches.append(len(saved))
            return saved

        monkeypatch.setattr(WriteStatement, "run", recording)
        yield grains
        await store.detach()

    async def test_each_write_has_its_own_outcome(self, grains):
        await check_independent_outcomes(grains)

        assert grains.batches == [3]

    async def test_jobs_and_entries_share_statement(self, grains, admin):
        first, fenced, last = in_one_queue(3)
        await grains.create(last + 1)
        index = IndexWrite("~1234", {"b": b"x"})

        replies = await together(
            grains.write(first, replace(with_job(b"first"), index=index)),
            grains.write(fenced, replace(with_job(b"fenced"), index=index), older=1),
            grains.write(last, with_job(b"last")),
        )

        async def stored(column, table):
            query = f"SELECT grain, {column} FROM dbgrains_{table} WHERE cluster = $1"
            return dict(await admin.fetch(query, grains.store.cluster))

        assert replies == [SAVED, SaveReply(SaveCode.FENCED), SAVED]
        assert grains.batches == [2]
        assert await stored("value", "entries") == {f"k/{first}": b"first", f"k/{last}": b"last"}
        assert await stored("plan", "reminders") == {f"k/{first}": "first", f"k/{last}": "last"}
        assert await stored("name", "index_entries") == {f"k/{first}": "b"}

    @pytest.mark.parametrize("count", [1, 2])
    async def test_job_is_never_stored_behind_cursor(self, grains, admin, count):
        senders, cluster = in_one_queue(count), grains.store.cluster
        assert queue_of("k/1") != queue_of("k/0")
        await grains.create(senders[-1] + 2)

        async def is_waiting():
            return await admin.fetchval("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")

        async with admin.transaction():
            await admin.execute("SELECT pg_advisory_xact_lock($1, $2)", *queue_lock(cluster, queue_of("k/0")))
            writing = together(*(grains.write(grain, with_job(b"late")) for grain in senders))
            assert await together(grains.write(1, with_job(b"other queue"))) == [SAVED]
            await until(is_waiting)
            cursor_us = await admin.fetchval(NOW)

        assert await writing == [SAVED] * count
        first = "SELECT min(at_us) FROM dbgrains_reminders WHERE cluster = $1 AND plan = 'late'"
        assert await admin.fetchval(first, cluster) > cursor_us

    async def test_timeout_in_queue_is_not_in_doubt(self, grains, admin):
        senders, cluster = in_one_queue(2), grains.store.cluster
        await grains.create(senders[-1] + 1)
        grains.store.pool.timeout_s = 0.05  # open connections keep their longer timeout

        async with admin.transaction():
            await admin.execute("SELECT pg_advisory_xact_lock($1, $2)", *queue_lock(cluster, queue_of("k/0")))
            errors = await together(*(grains.write(grain, with_job(b"late")) for grain in senders))

        assert all(isinstance(error, StorageUnavailableError) and not error.was_sent for error in errors)
        assert set(await grains.values()) == {b"old"}

    async def test_locked_row_delays_only_its_own_write(self, grains, admin):
        await grains.create(3)
        async with admin.transaction():
            takeover = "UPDATE dbgrains_grains SET token = 6 WHERE cluster = $1 AND grain = 'k/1'"
            await admin.execute(takeover, grains.store.cluster)
            first, locked, last = (asyncio.ensure_future(grains.write(grain)) for grain in range(3))

            assert await together(first, last) == [SAVED, SAVED]
            assert not locked.done()

        assert (await locked).code is SaveCode.FENCED
        assert grains.batches == [2]
        assert await grains.values() == [b"new 0", b"old", b"new 2"]

    async def test_bad_value_fails_only_its_write(self, grains):
        await grains.create(3)

        first, invalid, last = await together(grains.write(0), grains.write(1, Write({"\0": b""})), grains.write(2))

        assert first == last == SAVED
        assert isinstance(invalid, StateError)
        assert await grains.values() == [b"new 0", b"old", b"new 2"]

    async def test_lost_reply_leaves_each_write_in_doubt(self, server, monkeypatch):
        run, lost = WriteStatement.run, []

        async def lose_reply(*arguments):
            monkeypatch.setattr(WriteStatement, "run", run)
            lost.extend(await run(*arguments))
            raise ConnectionResetError

        async with Cluster(new_name(), kinds=[Account], extensions=[PostgresStateStore(server.dsn)]) as cluster:
            ada, bob = cluster.grain(Account, "ada"), cluster.grain(Account, "bob")
            assert await together(ada.deposit(), bob.deposit()) == [1, 1]
            monkeypatch.setattr(WriteStatement, "run", lose_reply)

            retried, error = await together(ada.deposit(retries=True), bob.deposit())

            assert len(lost) == 2
            assert retried == 2
            assert isinstance(error, GrainError)
            assert error.outcome is Outcome.MAY_HAVE_RUN
            assert await ada.deposit() == 3

    @pytest.mark.thorough
    async def test_batch_does_not_scan_grown_table(self, server, admin):
        await admin.execute("CREATE DATABASE growing")
        store = PostgresStateStore(server.dsn.replace("/postgres?", "/growing?"), connections=1)
        store.attach(SimpleNamespace(name="shop"))
        grains = await PostgresGrains(store).create(8)

        async def sql(statement):
            async with store.pool.connection() as connection:
                return await connection.fetchval(statement)

        async def rows_read():
            """By this connection, which is the only one. The server publishes its counters about once a second."""
            read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_{}_tables WHERE relname = 'dbgrains_grains'"

            async def is_published():
                return await sql(read.format("xact_user")) == 0

            await until(is_published)
            return await sql(read.format("user"))

        try:
            await sql("ALTER TABLE dbgrains_grains SET (autovacuum_enabled = false)")
            await sql("ANALYZE")
            for version in range(1, 11):
                await asyncio.gather(*(grains.write(grain, version=version) for grain in range(8)))
            await sql("INSERT INTO dbgrains_grains SELECT 'shop', 'a/' || n, 1, 1 FROM generate_series(1, 20000) AS n")
            before = await rows_read()

            replies = await asyncio.gather(*(grains.write(grain, version=11) for grain in range(8)))

            assert replies == [SaveReply(SaveCode.OK, 12)] * 8
            assert 0 < await rows_read() - before < 100
        finally:
            await store.detach()
