"""Errors in `tx.connection()` and rejected logins: which are outages, and what callers and workflows then see."""

import asyncio
import os
import subprocess
import sys
import uuid
from functools import partial
from pathlib import Path

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    SingleNodeIdentityLookup,
    State,
    StorageAuthError,
    StorageUnavailableError,
    WorkflowBlockedError,
    transaction,
    workflow,
)
from dbgrains.asgi.http_errors import http_status
from dbgrains.pubsub.messages import describe
from dbgrains.remote.failure import decode_failure, encode_failure
from dbgrains.testing.postgres_server import binaries
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

SLOW = "SELECT pg_sleep(60)"
faults = []

DECODE_FAILURE = """
import sys
from dbgrains.remote.failure import decode_failure
from dbgrains.wire.remote_pb2 import Failure

error = decode_failure(Failure.FromString(bytes.fromhex(sys.argv[1])))
print(error.type_name, error.retryable)
"""


class Mailer(Grain):
    sent = 0

    async def send(self) -> int:
        self.sent += 1
        return self.sent


class Ledger(Grain, transactional=False):
    entries = State(int, default=0)

    @transaction
    async def add(self, mailer: Mailer | None = None) -> int:
        if mailer is not None:
            await mailer.send()
        self.entries.value += 1
        async with transaction(self) as tx:
            connection = await tx.connection()
            for fault in faults:
                await fault(connection)
        return self.entries.value

    async def catch(self) -> str:
        try:
            await self.add()
        except asyncpg.PostgresError:
            return "caught"
        return "added"

    async def add_through(self, other: Ledger) -> int:
        key = self.context.idempotency_key
        return await self.context.grain(Ledger, other.cluster_identity.identity, idempotency_key=key).add()

    @workflow
    async def post(self, mailer: Mailer | None = None) -> int:
        return await self.add(mailer)


@pytest.fixture
async def admin(server):
    connection = await asyncpg.connect(server.dsn)
    yield connection
    await connection.close()


@pytest.fixture(autouse=True)
def no_faults():
    faults.clear()


def member(url, **options):
    return Cluster(
        f"c{uuid.uuid4().hex}",
        kinds=[Ledger, Mailer],
        postgres=url,
        postgres_options=options,
        lookup=SingleNodeIdentityLookup(),
    )


@pytest.fixture
async def cluster(server):
    async with member(server.dsn, command_timeout=2) as cluster:
        yield cluster


async def status_with(run, text):
    async with asyncio.timeout(30):
        while text not in (status := await run.status()).problem:
            await asyncio.sleep(0.02)
    return status


async def disconnect(connection):
    await connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")


async def disconnect_in_savepoint(connection):
    async with connection.transaction():
        await disconnect(connection)


async def disconnect_in_task_group(connection):
    async with asyncio.TaskGroup() as group:
        group.create_task(disconnect(connection))


async def idle_too_long(connection):
    closed = []
    connection.add_termination_listener(closed.append)
    await connection.execute("SET LOCAL idle_in_transaction_session_timeout = 10")
    await until(lambda: closed)
    await connection.execute("SELECT 1")


async def slow_statement(connection):
    await connection.fetchval(SLOW)


async def slow_cursor(connection):
    await anext(aiter(connection.cursor(SLOW)))


async def violation(connection):
    await connection.execute("CREATE TEMP TABLE t (n int NOT NULL); INSERT INTO t VALUES (NULL)")


async def missing_argument(connection):
    await connection.fetchval("SELECT $1::int")


async def timeout_argument(connection):
    await connection.fetchval(SLOW, timeout=0.05)


async def timeout_block(connection):
    async with asyncio.timeout(0.05):
        await connection.execute(SLOW)


async def timeout_setting(connection):
    await connection.execute("SET LOCAL statement_timeout = 200")
    await connection.execute(SLOW)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [disconnect, disconnect_in_savepoint, disconnect_in_task_group, idle_too_long, slow_statement, slow_cursor]
)
async def test_keyed_retry_succeeds_after_outage(cluster, fault):
    ledger = cluster.grain(Ledger, "a", timeout=30, idempotency_key="one")
    faults.append(fault)

    with pytest.raises(GrainError) as raised:
        await ledger.add()
    faults.clear()

    assert (raised.value.type_name, raised.value.retryable) == ("StorageUnavailableError", True)
    assert [await ledger.add(), await ledger.add()] == [1, 1]


def failing_once_with(condition):
    async def fail(connection):
        faults.clear()
        await connection.execute(f"DO $$ BEGIN RAISE {condition}; END $$")

    return fail


CONFLICTS = {"deadlock_detected": "DeadlockDetectedError", "serialization_failure": "SerializationError"}


@pytest.mark.parametrize(("condition", "type_name"), CONFLICTS.items())
@pytest.mark.parametrize("is_nested", [False, True])
async def test_conflict_is_outage_with_drivers_name(cluster, condition, type_name, is_nested):
    ledger = cluster.grain(Ledger, "a", idempotency_key="one")
    call = partial(ledger.add_through, cluster.grain(Ledger, "b")) if is_nested else ledger.add
    faults.append(failing_once_with(condition))

    with pytest.raises(GrainError) as raised:
        await call()

    for error in (raised.value, decode_failure(encode_failure(1, raised.value))):
        assert (error.type_name, error.retryable, error.raised) == (type_name, True, StorageUnavailableError)
        assert http_status(error) == 503
    assert await call() == 1


@pytest.mark.slow
@pytest.mark.parametrize("condition", CONFLICTS)
async def test_run_resends_call_after_conflict(cluster, condition):
    faults.append(failing_once_with(condition))

    assert await cluster.grain(Ledger, "a").post() == 1


@pytest.mark.slow
@pytest.mark.parametrize("condition", CONFLICTS)
async def test_conflict_is_outage_for_previous_release(cluster, condition, tmp_path):
    faults.append(failing_once_with(condition))
    with pytest.raises(GrainError) as raised:
        await cluster.grain(Ledger, "a").add()

    old = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", DECODE_FAILURE, encode_failure(1, raised.value).SerializeToString().hex()],
        env=os.environ | environment_of(unpack(PREVIOUS, tmp_path)),
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )

    assert old.stdout.split() == [CONFLICTS[condition], "True"], old.stderr


async def test_topics_see_conflict_as_outage(cluster):
    faults.append(failing_once_with("deadlock_detected"))
    with pytest.raises(GrainError) as raised:
        await cluster.grain(Ledger, "a").add()

    assert describe(raised.value)[0] == "StorageUnavailableError"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "type_name"),
    [
        (violation, "NotNullViolationError"),
        (missing_argument, "InterfaceError"),
        (timeout_argument, "TimeoutError"),
        (timeout_block, "TimeoutError"),
        (timeout_setting, "QueryCanceledError"),
    ],
)
async def test_applications_errors_are_results(cluster, fault, type_name):
    faults.append(fault)

    with pytest.raises(GrainError) as raised:
        await cluster.grain(Ledger, "a").add()

    assert (raised.value.type_name, raised.value.retryable) == (type_name, False)


async def test_other_connection_loss_is_result(cluster, server):
    other = await asyncpg.connect(server.dsn)
    faults.append(lambda _: disconnect(other))

    with pytest.raises(GrainError) as raised:
        await cluster.grain(Ledger, "a").add()

    assert not raised.value.retryable


async def test_driver_error_escapes_transaction(cluster):
    faults.append(disconnect)

    assert await cluster.grain(Ledger, "a").catch() == "caught"


@pytest.mark.slow
async def test_run_waits_and_shows_why(cluster):
    faults.append(slow_statement)
    run = await cluster.grain(Ledger, "a").post.start()

    status = await status_with(run, "command_timeout")
    faults.clear()

    assert (status.state, await run.result()) == ("running", 1)


async def test_outage_after_effect_blocks_run(cluster):
    mailer = cluster.grain(Mailer, "m")
    faults.append(disconnect)
    run = await cluster.grain(Ledger, "a").post.start(mailer)

    with pytest.raises(WorkflowBlockedError, match="may have taken effect"):
        await run.result()
    assert await mailer.send() == 2
    faults.clear()
    await run.retry()

    assert await run.result() == 1


@pytest.mark.thorough
async def test_login_failure_is_outage_only_after_startup(server, admin):
    await admin.execute("CREATE ROLE shop SUPERUSER LOGIN PASSWORD 'old'")
    rules = Path(await admin.fetchval("SHOW hba_file"))
    rules.write_text(f"local all shop md5\n{rules.read_text()}")
    await admin.execute("SELECT pg_reload_conf()")
    url, passwords = server.dsn.replace("postgres@", "shop@"), ["old"]
    options = {"password": lambda: passwords[-1]}

    async with member(url, **options) as cluster:
        await cluster.grain(Ledger, "a", timeout=30).add()
        ledger = cluster.grain(Ledger, "a", timeout=30, idempotency_key="one")
        await admin.execute("ALTER ROLE shop PASSWORD 'new'")
        cut = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'shop'"
        while await admin.fetchval(cut):  # repeated, because a login with the old password may be under way
            await asyncio.sleep(0.02)
        reason = ""
        while "password authentication failed" not in reason:  # the connections that were cut may fail first
            with pytest.raises(GrainError, match="StorageUnavailableError") as raised:
                await ledger.add()
            reason = str(raised.value)
        assert (raised.value.type_name, raised.value.retryable) == ("StorageUnavailableError", True)
        with pytest.raises(StorageAuthError) as refused:
            await cluster.outbox.call(cluster.grain(Mailer, "m").send)
        assert isinstance(refused.value, StorageUnavailableError)
        passwords.append("new")

        assert await ledger.add() == 2
    async with Cluster("with-member-list", postgres=url, postgres_options=options) as cluster:
        assert len(cluster.members) == 1
    with pytest.raises(StorageAuthError):
        await member(url, password="old").start_member()


@pytest.mark.parametrize("options", ["password=x", {"pasword": "x"}, {"max_size": 3}, {"command_timeout": 0}])
def test_invalid_options_are_rejected(options):
    with pytest.raises(ConfigError, match="postgres_options"):
        Cluster("shop", postgres="postgresql:///shop", postgres_options=options)
