"""Writes, opens, reads and jobs in the batches of PostgreSQL: their races and their query plans."""

import asyncio
import sys
import uuid
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import asyncpg
import pytest

from dbgrains import PostgresStateStore, StateError, StorageUnavailableError
from dbgrains.backends.postgres.opening import BATCHED_BYTES_MAX
from dbgrains.backends.postgres.queue_batch import BACKLOG_MIN
from dbgrains.backends.postgres.queue_locks import NOW, queue_lock, queue_of
from dbgrains.backends.postgres.read_batch import ROW_BYTES_MAX
from dbgrains.backends.postgres.transaction import PostgresTransaction
from dbgrains.backends.postgres.write_statement import FORGOTTEN_ENTRIES_MAX
from dbgrains.core.cluster.timeline import pinned
from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, SaveCode, StoredValues, Write
from dbgrains.jobs.queue.rules import Plan, StoredCall
from dbgrains.jobs.queue.store import Place, ReminderChange
from dbgrains.model.identity import ClusterIdentity
from dbgrains.testing.postgres_server import binaries
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.postgres_servers import new_postgres
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

OK, FENCED, CONFLICT = SaveCode.OK, SaveCode.FENCED, SaveCode.CONFLICT
TABLES = ("values", "entries", "index_entries", "reminders")
JOB = ReminderWrite(due_us=1, at_us=1, plan=Plan("ring").as_text())
PUT = Write({"v": b"1"}, {"m": MapWrite({b"key": b"1"})}, {"job": JOB}, index=IndexWrite("~1", {"i": b"1"}))
REMOVE = Write(
    {"v": None}, {"m": MapWrite({b"key": None})}, {"job": ReminderWrite()}, index=IndexWrite("~1", {"i": None})
)
FORGET = Write(maps={"m": MapWrite(clears=True)}, reminders={"job": ReminderWrite()}, forgets=True)

removals = pytest.mark.parametrize("removal", [REMOVE, FORGET], ids=["remove", "forget"])


@pytest.fixture(scope="module")
def server():
    with new_postgres(settings=["autovacuum=off"]) as server:
        yield server


@pytest.fixture
def dsn(server):
    return f"{server.dsn}&search_path=s{uuid.uuid4().hex}"


@pytest.fixture
async def admin(dsn):
    connection = await asyncpg.connect(dsn)
    schema = dsn.rpartition("=")[2]
    await connection.execute(f"CREATE SCHEMA {schema}")
    yield connection
    await connection.execute(f"DROP SCHEMA {schema} CASCADE")  # its rows would stop the next test's store
    await connection.close()


@pytest.fixture
async def store(dsn, admin, request):
    store = PostgresStateStore(dsn, timeout_s=20, connections=getattr(request, "param", 4))
    store.serve("shop")
    await store.pool.open()
    yield store
    await store.detach()


@pytest.fixture
def transactions(monkeypatch):
    """The grains whose writes needed a transaction."""
    grains, original = set(), PostgresTransaction.write

    def recording(transaction, *arguments):
        grains.add(transaction.grain_key.grain)
        return original(transaction, *arguments)

    monkeypatch.setattr(PostgresTransaction, "write", recording)
    return grains


def grain(number, token=5):
    return SimpleNamespace(cluster_identity=ClusterIdentity("k", str(number)), token=token)


async def codes(*writes):
    return [reply.code for reply in await asyncio.gather(*writes)]


async def write_all(store, numbers, version, write):
    return await codes(*(store.write(grain(number), version, write) for number in numbers))


async def open_in_batch(store, *grains):
    _, *opened = await asyncio.gather(*map(store.open, [grain("opened alone"), *grains]))
    return opened


async def grains_by_table(admin):
    return [{name for (name,) in await admin.fetch(f"SELECT grain FROM dbgrains_{table}")} for table in TABLES]


async def until_blocked(admin):
    await until(lambda: admin.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))


@pytest.mark.slow
@removals
async def test_only_current_writers_remove_rows(store, admin, transactions, removal):
    await write_all(store, range(4), 0, PUT)
    writers = [(grain(0), 1), (grain(1, token=4), 1), (grain(2), 0), (grain(3), 1), (grain(9), 1)]

    for fallbacks in ({1, 2, 9}, {0, 1, 2, 3, 9}):  # the second round is the retry after a lost reply
        replies = await codes(*(store.write(*writer, removal) for writer in writers))

        assert replies == [OK, FENCED, CONFLICT, OK, CONFLICT]
        assert await grains_by_table(admin) == [{"k/1", "k/2"}] * 4
        assert transactions == {f"k/{number}" for number in fallbacks}


async def test_deletion_fences_its_own_activation(store):
    await write_all(store, range(2), 0, PUT)
    await write_all(store, range(3), 1, FORGET)

    assert await codes(store.write(grain(0), 0, PUT), store.write(grain(1, token=6), 0, PUT)) == [FENCED, OK]


async def test_large_deletion_gets_transaction(store, admin, transactions):
    for number, count in enumerate([FORGOTTEN_ENTRIES_MAX, FORGOTTEN_ENTRIES_MAX + 1]):
        await store.write(grain(number), 0, Write(maps={"m": MapWrite({b"%d" % key: b"" for key in range(count)})}))
    await store.write(grain(2), 0, replace(PUT, reminders={"other": JOB}))

    assert await write_all(store, range(3), 1, FORGET) == [OK] * 3
    assert await grains_by_table(admin) == [set()] * 4
    assert transactions == {"k/1", "k/2"}


@pytest.mark.slow
@pytest.mark.parametrize(("token", "code"), [(4, CONFLICT), (6, FENCED)])
async def test_rival_first_save_blocks_only_its_grain(store, admin, token, code):
    async with admin.transaction():
        await admin.execute("INSERT INTO dbgrains_grains VALUES ('shop', 'k/0', $1, 1)", token)
        raced, other = (asyncio.ensure_future(store.write(grain(number), 0, PUT)) for number in range(2))

        assert await codes(other) == [OK]

    assert await codes(raced) == [code]
    assert await grains_by_table(admin) == [{"k/1"}] * 4


@pytest.fixture
async def pause(store, admin):
    """Starts a request, and pauses its statement between snapshot and locks. Returns the function that resumes it."""
    await admin.execute("""
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END' SET lock_timeout = 0;
        CREATE TRIGGER pause BEFORE INSERT ON dbgrains_grains EXECUTE FUNCTION pause()
    """)

    async def start(request):
        await admin.execute("SELECT pg_advisory_lock(1)")
        task = asyncio.ensure_future(request)
        await until_blocked(admin)

        async def resume():
            await admin.execute("SELECT pg_advisory_unlock(1)")
            return await task

        return resume

    return start


async def test_concurrent_first_save_is_not_overwritten(store, admin, pause):
    resume = await pause(write_all(store, range(2), 0, PUT))
    await admin.execute("INSERT INTO dbgrains_grains VALUES ('shop', 'k/0', 4, 1)")

    assert await resume() == [CONFLICT, OK]


@pytest.mark.slow
@removals
async def test_concurrent_index_build_leaves_no_entry(store, admin, pause, removal):
    await write_all(store, range(2), 0, replace(PUT, index=None))
    resume = await pause(write_all(store, range(2), 1, removal))
    assert await store.add_to_indexes(grain(0), 1, PUT.index)

    assert await resume() == [OK, OK]
    assert await grains_by_table(admin) == [set()] * 4


async def test_open_sees_write_after_its_snapshot(store, admin, pause):
    await store.write(grain(0), 0, PUT)
    resume = await pause(open_in_batch(store, grain(0, token=6)))
    await admin.execute("UPDATE dbgrains_grains SET version = 2; UPDATE dbgrains_values SET value = '2'")

    assert await resume() == [StoredValues(2, {"v": b"2"}, PUT.id, "~1")]


@pytest.mark.slow
@removals
async def test_rewritten_reminder_is_removed(store, admin, transactions, removal):
    await write_all(store, range(2), 0, PUT)
    async with admin.transaction():
        await admin.execute("SELECT pg_advisory_xact_lock($1, $2)", *queue_lock("shop", queue_of("k/0")))
        await admin.execute("UPDATE dbgrains_reminders SET at_us = at_us + 1 WHERE grain = 'k/0'")
        waiting, other = (asyncio.ensure_future(store.write(grain(number), 1, removal)) for number in range(2))

        assert await codes(other) == [OK]
        await until_blocked(admin)

    assert await codes(waiting) == [OK]
    assert await grains_by_table(admin) == [set()] * 4
    assert not transactions


@pytest.mark.slow
async def test_opens_fence_older_activations(store, admin):
    await write_all(store, range(2), 0, PUT)
    await store.write(grain(2), 0, Write({"v": bytes(BATCHED_BYTES_MAX + 1)}))
    await store.write(grain(3), 0, Write())
    async with admin.transaction():
        await admin.execute("SELECT FROM dbgrains_grains WHERE grain = 'k/0' FOR UPDATE")
        numbers = [0, 0, 1, 1, 2, 3, 4]
        alone, locked, *others = (asyncio.ensure_future(store.open(grain(number, token=6))) for number in numbers)
        await asyncio.gather(*others)

    for number, opened in zip(numbers, await asyncio.gather(alone, locked, *others), strict=True):
        stored = await store.look(grain(number))
        assert (opened, opened.maps) == (stored, stored.maps)
    assert await write_all(store, range(4), 1, PUT) == [FENCED] * 4
    assert await store.stored_token("k/4") == 0


async def test_pre_failover_deletion_fails_alone(store, admin):
    await write_all(store, range(2), 0, PUT)

    async def outdated():
        with pinned(store.pool.timeline.epoch - 1), pytest.raises(StorageUnavailableError, match="was replaced"):
            await store.write(grain(0), 1, FORGET)

    await asyncio.gather(outdated(), store.write(grain(1), 1, FORGET))

    assert await grains_by_table(admin) == [{"k/0"}] * 4


CALL = Plan("ring", call=StoredCall("k/0", "ring", b"")).as_text()


@pytest.fixture
async def jobs(store):
    jobs = store.reminder_store()
    await jobs.start("shop")
    return jobs


def enqueue(jobs, number, name="job"):
    return jobs.set(f"k/{number}", name, CALL, due_us=None, delay_us=0, keep=False)


def acknowledge(store, job, version=0):
    write = Write({"v": b"1"}, reminders={job.name: ReminderWrite(before=job.version)})
    return store.write(grain(job.grain.removeprefix("k/")), version, write)


def finish(jobs, job):
    return jobs.change(queue_of(job.grain), [ReminderChange(job, None)])


async def test_concurrent_jobs_share_connections(store, jobs, admin, monkeypatch):
    checkouts, take = [], store.pool.take
    monkeypatch.setattr(store.pool, "take", lambda: checkouts.append(1) or take())

    stored = await asyncio.gather(*(enqueue(jobs, number) for number in range(64)))
    pages = await asyncio.gather(*(jobs.due(queue, Place(), 100) for queue in range(jobs.queues)))
    assert {job for page in pages for _, job in page.due} == set(stored)
    assert await asyncio.gather(*(jobs.get(job.grain, job.name) for job in stored)) == stored
    assert set(await codes(*(acknowledge(store, job) for job in stored[:32]))) == {OK}
    ends = [[ReminderChange(job, None) for _, job in page.due] for page in pages]
    await asyncio.gather(*(jobs.change(queue, changes) for queue, changes in enumerate(ends)))

    assert await admin.fetchval("SELECT count(*) FROM dbgrains_reminders") == 0
    assert len(checkouts) <= 6


async def test_batched_pages_equal_separate_ones(jobs):
    await asyncio.gather(*(enqueue(jobs, 0, str(name)) for name in range(BACKLOG_MIN + 1)))
    first, *_ = await asyncio.gather(*(enqueue(jobs, 1, name) for name in "ABab"))
    await jobs.add("k/1", "later", CALL, due_us=None, delay_us=10**9)
    places = Place(), Place(first.due_us, ("k/1", "A"))
    reads = [(queue_of(f"k/{number}"), place, count) for number in range(3) for place in places for count in (2, 99)]

    for read, page in zip(reads, await asyncio.gather(*(jobs.due(*read) for read in reads)), strict=True):
        assert page == replace(await jobs.due(*read), now_us=page.now_us)


async def test_rival_batches_store_each_key_once(store, jobs):
    rival = store.reminder_store()
    await rival.start("shop")
    adds = [(jobs, number) for number in [*range(20)] * 2] + [(rival, number) for number in reversed(range(20))]

    stored = await asyncio.gather(
        *(one.add(f"k/{number}", "key", CALL, due_us=due, delay_us=0) for due, (one, number) in enumerate(adds))
    )

    assert stored == [await jobs.get(f"k/{number}", "key") for _, number in adds]


async def test_staged_job_can_be_removed(jobs, admin):
    await admin.execute(jobs.staging_statement("k/0", CALL, "{}"))

    await finish(jobs, *await jobs.of_grain("k/0"))

    assert await jobs.count("k/0") == 0


@pytest.mark.parametrize("is_committing", [False, True])
async def test_lost_connection_leaves_jobs_in_doubt_only_during_commit(jobs, admin, is_committing):
    await admin.execute(f"""
        CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(9); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER disconnect AFTER INSERT ON dbgrains_reminders
        INITIALLY {"DEFERRED" if is_committing else "IMMEDIATE"} FOR EACH ROW EXECUTE FUNCTION disconnect()
    """)
    keyed = jobs.add("k/2", "key", CALL, due_us=None, delay_us=0)

    errors = await asyncio.gather(enqueue(jobs, 0), enqueue(jobs, 1), keyed, return_exceptions=True)

    assert [(type(error), error.was_sent) for error in errors] == [(StorageUnavailableError, is_committing)] * 3
    assert await admin.fetchval("SELECT count(*) FROM dbgrains_reminders") == 0


async def test_bad_job_fails_alone(jobs):
    too_long = "".join(uuid.uuid4().hex for _ in range(300))

    bad, good = await asyncio.gather(enqueue(jobs, too_long), enqueue(jobs, 1), return_exceptions=True)
    _, invalid, found = await asyncio.gather(
        *(jobs.get("k/1", name) for name in ("a", "\0", "job")), return_exceptions=True
    )

    assert (type(bad), type(invalid), found) == (StateError, StateError, good)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("change", ["DELETE FROM dbgrains_reminders", "UPDATE dbgrains_reminders SET version = 1"])
async def test_acknowledgement_sees_change_after_its_snapshot(store, jobs, admin, pause, change, count):
    stored = [await enqueue(jobs, number) for number in range(count)]
    resume = await pause(codes(*(acknowledge(store, job) for job in stored)))
    await admin.execute(f"{change} WHERE grain = 'k/0'")

    assert await resume() == [SaveCode.OUTDATED, OK][:count]
    assert (await store.look(grain(0))).values == {}


@pytest.mark.slow
@pytest.mark.parametrize("action", ["enqueue", "read", "acknowledge", "finish"])
async def test_locked_queue_delays_only_its_jobs(store, jobs, admin, action):
    stored = [await enqueue(jobs, number) for number in range(2)]
    request = {
        "enqueue": lambda number: enqueue(jobs, number, "new"),
        "read": lambda number: jobs.due(queue_of(f"k/{number}"), Place(), 9),
        "acknowledge": lambda number: acknowledge(store, stored[number]),
        "finish": lambda number: finish(jobs, stored[number]),
    }[action]
    async with admin.transaction():
        await admin.execute("SELECT pg_advisory_xact_lock($1, $2)", *queue_lock("shop", queue_of("k/0")))
        waiting, other = (asyncio.ensure_future(request(number)) for number in range(2))
        await other
        await until_blocked(admin)
        assert await admin.execute("SELECT FROM dbgrains_reminders WHERE grain = 'k/0' FOR UPDATE NOWAIT") == "SELECT 1"
        unlocked_us = await admin.fetchval(NOW)

    result = await waiting
    assert await jobs.count("k/0") == await jobs.count("k/1")
    assert action != "enqueue" or result.due_us > unlocked_us


async def test_late_statements_change_nothing(store, jobs, monkeypatch):
    stored = await enqueue(jobs, 0)
    monkeypatch.setattr(store.pool, "timeout_s", 0)
    with monkeypatch.context() as patch:
        patch.setattr(store.pool, "transaction", Mock(side_effect=TimeoutError))  # the caller has given up
        with pytest.raises(TimeoutError):
            await finish(jobs, stored)
    assert await jobs.of_grain("k/0") == [stored]

    await finish(jobs, stored)  # a caller that still waits, as after a jump of the clock
    assert [await enqueue(jobs, 0, "late")] == await jobs.of_grain("k/0")


async def test_pre_failover_outcome_fails_alone(store, jobs, admin):
    stored = [await enqueue(jobs, number) for number in range(2)]

    async def outdated():
        with pinned(store.pool.timeline.epoch - 1), pytest.raises(StorageUnavailableError, match="was replaced"):
            await finish(jobs, stored[0])

    await asyncio.gather(outdated(), finish(jobs, stored[1]))

    assert (await grains_by_table(admin))[-1] == {"k/0"}


async def test_map_reads_get_their_own_values(store):
    values = [b"0", b"", bytes(ROW_BYTES_MAX + 1), None, b"4"]
    for number, value in enumerate(values):
        await store.write(grain(number), 0, Write(maps={"m": MapWrite({b"a": value}), "n": MapWrite({b"b": b"n"})}))

    found = await asyncio.gather(*(store.read(grain(number), "m", [b"b", b"a"]) for number in range(5)))

    assert found == [[None, value] for value in values]


GROW = """
CREATE TEMPORARY VIEW made AS SELECT 'shop'::text, 'a/' || n % {grains}, n::text FROM generate_series(1, 20000) AS n;
INSERT INTO dbgrains_grains SELECT 'shop', 'a/' || n, 1, 1 FROM made;
INSERT INTO dbgrains_values SELECT 'shop', 'a/' || n, 'v', '' FROM made;
INSERT INTO dbgrains_index_entries SELECT 'shop', 'a/' || n, 'i', ('a/i/1..' || n)::bytea FROM made;
INSERT INTO dbgrains_entries SELECT *, '', '' FROM made;
INSERT INTO dbgrains_reminders SELECT *, 0, 1, 1, 1, false, '', '' FROM made;
"""

PAGES_READ = """
SELECT relname, heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit FROM pg_statio_user_tables
WHERE schemaname = current_schema
"""


@pytest.mark.thorough
@pytest.mark.parametrize("store", [1], indirect=True, ids=["one connection"])
@pytest.mark.parametrize(
    ("before", "grains", "after"), [("", 20000, ""), ("ANALYZE", 20000, ""), ("", 20000, "ANALYZE"), ("", 1, "ANALYZE")]
)
async def test_batches_scan_no_table(store, jobs, admin, before, grains, after):
    if admin.get_server_version().major < 15:
        pytest.skip("flushing the statistics needs PostgreSQL 15")

    async def pages_after(statement=""):
        async with store.pool.connection() as connection:
            await connection.execute(f"{statement}; SELECT pg_stat_force_next_flush()")
            return dict(await connection.fetch(PAGES_READ))

    async def life_cycle(*numbers):
        for version, write in enumerate([PUT, REMOVE, PUT, FORGET]):
            await asyncio.gather(*(store.open(grain(number)) for number in numbers))
            assert set(await write_all(store, numbers, version, write)) == {OK}
        job = await enqueue(jobs, f"job{numbers[0]}")
        if not before:  # with the statistics of a single row, even a lone queue is read through the primary key
            await asyncio.gather(*(jobs.due(queue, Place(), 9) for queue in (1, 2)))
        await jobs._get_many(job.grain, ["job", "missing"])
        await store.read(grain(0), "m", [b"a", b"b"])
        assert await codes(acknowledge(store, job)) == [OK]

    store._opener._in_flight = 1  # so that no open runs alone, with a cached plan
    await write_all(store, "a", 0, PUT)
    await pages_after(before)
    for number in range(10, 24, 2):  # PostgreSQL caches a plan after five runs
        await life_cycle(number, number + 1)
    start = await pages_after(GROW.format(grains=grains) + after)

    await life_cycle(0, 1)

    read = {table: pages - start[table] for table, pages in (await pages_after()).items()}
    assert read.pop("dbgrains_grains") < 300
    assert max(read.values()) < 120, read  # each table has more pages


@pytest.mark.slow
@pytest.mark.parametrize("store", [1], indirect=True, ids=["one connection"])
@pytest.mark.parametrize("numbers", [[0], [0, 1]], ids=["alone", "batch"])
async def test_removals_reuse_their_plan(store, admin, numbers):
    if admin.get_server_version().major < 14:
        pytest.skip("counting plans needs PostgreSQL 14")
    for version in range(10):
        await write_all(store, numbers, version, REMOVE)

    async with store.pool.connection() as connection:
        statements = await connection.fetch("SELECT statement, generic_plans FROM pg_prepared_statements")
    assert sum(reuses for sql, reuses in statements if "saved AS" in sql) >= 4


@pytest.mark.slow
async def test_transaction_writes_once_after_table_growth(store, admin):
    await store.write(grain(0), 0, PUT)
    await admin.execute("INSERT INTO dbgrains_grains SELECT 'shop', n, 1, 1 FROM generate_series(1, 2000) AS n")

    assert await write_all(store, [0], 1, replace(REMOVE, maps=FORGET.maps)) == [OK]
    assert (await store.look(grain(0))).version == 2
    assert await grains_by_table(admin) == [set()] * 4


async def race_with_previous_release(program, admin, dsn, tmp_path):
    async with admin.transaction():
        await admin.execute("SELECT pg_advisory_xact_lock(1)")
        members = [
            await asyncio.create_subprocess_exec(sys.executable, "-c", program, dsn, env=environment)
            for environment in (environment_of(unpack(PREVIOUS, tmp_path)), None, None)
        ]
        await until(lambda: admin.fetchval("SELECT count(*) = 3 FROM pg_locks WHERE NOT granted"), timeout=60)

    assert [await member.wait() for member in members] == [0] * 3


COUNTING_MEMBER = """
import asyncio, sys, time
from types import SimpleNamespace
from dbgrains import PostgresStateStore
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, SaveCode, Write
from dbgrains.model.identity import ClusterIdentity

async def count(store, name):
    applied = 0
    while applied < 20:
        grain = SimpleNamespace(cluster_identity=ClusterIdentity("k", name), token=time.time_ns())
        stored = await store.open(grain)
        old = stored.values.get("v", b"0")
        new = b"%d" % (int(old) + 1)
        jobs = {old.decode(): ReminderWrite(), new.decode(): ReminderWrite(1, 1)}
        write = Write({"v": new}, {"m": MapWrite({old: None, new: b""})}, jobs)
        applied += (await store.write(grain, stored.version, write)).code is SaveCode.OK

async def main():
    store = PostgresStateStore(sys.argv[1], timeout_s=20, connections=4)
    store.serve("shop")
    async with store.pool.connection() as connection:
        await connection.execute("SELECT pg_advisory_xact_lock_shared(1)")
    await asyncio.gather(*(count(store, name) for name in "abcdefgh"))
    await store.detach()

asyncio.run(main())
"""


@pytest.mark.thorough
async def test_previous_release_rivals_lose_no_update(store, admin, dsn, tmp_path):
    await race_with_previous_release(COUNTING_MEMBER, admin, dsn, tmp_path)

    for table, column in [("values", "value"), ("entries", "key"), ("reminders", "name::bytea")]:
        assert await admin.fetchval(f"SELECT array_agg({column}) FROM dbgrains_{table}") == [b"60"] * 8


JOB_MEMBER = """
import asyncio, os, sys
from types import SimpleNamespace
from dbgrains import PostgresStateStore
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, Write
from dbgrains.model.identity import ClusterIdentity
try:
    from dbgrains.jobs.queue.store import Place, ReminderChange
except ImportError:  # the previous release
    from dbgrains.reminders.store import Place, ReminderChange

async def work(store, jobs, queue):
    for _, job in (await jobs.due(queue, Place(), 99)).due:
        grain = SimpleNamespace(cluster_identity=ClusterIdentity(*job.grain.split("/")), token=1)
        write = Write({}, {job.name: MapWrite({os.urandom(8): b""})}, {job.name: ReminderWrite(before=job.version)})
        await store.write(grain, (await store.open(grain)).version, write)
        await jobs.change(queue, [ReminderChange(job, job, 1)])

async def main():
    store = PostgresStateStore(sys.argv[1], timeout_s=20, connections=4)
    store.serve("shop")
    await (jobs := store.reminder_store()).start("shop")
    async with store.pool.connection() as connection:
        await connection.execute("SELECT pg_advisory_xact_lock_shared(1)")
    for turn in range(5):
        name = f"{os.getpid()}-{turn}"
        await asyncio.gather(*(jobs.add(f"k/{number}", name, "", due_us=None, delay_us=0) for number in range(20)))
        while queues := await jobs.used(range(16)):
            await asyncio.gather(*(work(store, jobs, queue) for queue in queues))
    await store.detach()

asyncio.run(main())
"""


@pytest.mark.thorough
async def test_previous_release_rivals_apply_each_job_once(store, admin, dsn, tmp_path):
    await race_with_previous_release(JOB_MEMBER, admin, dsn, tmp_path)

    assert tuple(await admin.fetchrow("SELECT count(*), count(DISTINCT (grain, name)) FROM dbgrains_entries")) == (
        300,
        300,
    )
