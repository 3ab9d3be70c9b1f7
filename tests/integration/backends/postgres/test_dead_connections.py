"""Connections that a firewall has dropped without closing them, and statements that are only slow."""

import asyncio
from contextlib import AsyncExitStack

import asyncpg
import pytest

from dbgrains import Cluster, Grain, State, StorageUnavailableError
from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.url import parse_url
from dbgrains.testing.postgres_server import binaries
from tests.long.chaos.proxy import Proxy, Way
from tests.support.postgres_standby import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"), pytest.mark.thorough]

SIZE = 3

LOCK = "SELECT pg_advisory_xact_lock(1)"


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value


@pytest.fixture(scope="module")
def server():
    with Server() as server:
        yield server


@pytest.fixture
async def firewall(server):
    async with Proxy(server.port) as proxy:
        yield proxy


@pytest.fixture
async def admin(server):
    connection = await asyncpg.connect(server.url)
    yield connection
    await connection.close()


@pytest.fixture
async def pool(server, firewall):
    url = parse_url(firewall.url(server.url), "postgres")
    pool = PostgresPool(url, {}, timeout_s=2, connections=SIZE, options={}, name="test")
    yield pool
    await pool.close()


async def sessions(pool):
    """The server processes of all connections of the pool."""
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(pool.connection()) for _ in range(SIZE)]
        return {await connection.fetchval("SELECT pg_backend_pid()") for connection in connections}


async def alone(pool, statement):
    async with pool.connection() as connection:
        await connection.execute(statement)


async def in_transaction(pool, statement):
    async with pool.transaction() as connection:
        await connection.execute(statement)


async def by_application(pool, statement):
    connection = await pool.lend()
    try:
        with pool.translated():
            await connection.execute(statement)
    finally:
        await pool.give_back(connection)


USES = pytest.mark.parametrize("use", [alone, in_transaction, by_application])


async def until_waiting(admin, count):
    async def has_count():
        return await admin.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted") == count

    await until(has_count, timeout=10)


@USES
async def test_dead_connection_takes_the_idle_ones_with_it(pool, firewall, use):
    before = await sessions(pool)
    firewall.forget_connections()

    with pytest.raises(StorageUnavailableError, match="no answer in time"):
        await use(pool, "SELECT")

    assert before.isdisjoint(await sessions(pool))


@USES
async def test_slow_statement_costs_no_connection(pool, use):
    before = await sessions(pool)

    with pytest.raises(StorageUnavailableError, match="no answer in time"):
        await use(pool, "SELECT pg_sleep(60)")

    assert await sessions(pool) == before


@USES
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_statement_of_a_dead_connection_stops_waiting(pool, firewall, admin, use, is_cancelled):
    await admin.execute("SELECT pg_advisory_lock(1)")
    statement = asyncio.ensure_future(use(pool, LOCK))
    await until_waiting(admin, 1)

    firewall.forget_connections()
    if is_cancelled:
        statement.cancel()
    await asyncio.gather(statement, return_exceptions=True)

    await until_waiting(admin, 0)
    assert len(await sessions(pool)) == SIZE


@USES
async def test_caller_does_not_wait_for_a_late_cancel_request(pool, firewall, admin, use):
    await admin.execute("SELECT pg_advisory_lock(1)")
    statement = asyncio.ensure_future(use(pool, LOCK))
    await until_waiting(admin, 1)

    firewall.forget_connections()
    firewall.set(Way.HOLDING)
    with pytest.raises(StorageUnavailableError):
        await statement
    firewall.set(Way.OPEN)

    await until_waiting(admin, 0)


async def test_keyed_calls_succeed_within_the_default_timeout(server, firewall):
    async with Cluster("bank", kinds=[Account], postgres=firewall.url(server.url)) as cluster:

        def add_to(count, **options):
            return asyncio.gather(*(cluster.grain(Account, str(one), **options).add(1) for one in range(count)))

        await add_to(20, timeout=30)
        firewall.forget_connections()

        assert await add_to(40, idempotency_key="second") == [2] * 20 + [1] * 20
