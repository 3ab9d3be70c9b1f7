"""A commit whose wait for a synchronous standby is cancelled, which PostgreSQL reports only with a warning."""

import asyncio
from contextlib import asynccontextmanager

import asyncpg
import pytest

from dbgrains import Cluster, DbgrainsError, Grain, Outcome, PostgresStateStore, State, transaction
from tests.support.waiting import until

pytestmark = pytest.mark.gate


class Account(Grain, transactional=True):
    cents = State(int, default=0)

    async def deposit(self) -> int:
        self.cents.value += 1
        return self.cents.value

    async def deposit_with_sql(self) -> int:
        async with transaction(self) as tx:
            await (await tx.connection()).execute("SELECT 1")
            self.cents.value += 1
        return self.cents.value


async def require_standby(operator, name):
    async def is_applied():
        return await operator.fetchval("SHOW synchronous_standby_names") == name

    await operator.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
    await operator.execute("SELECT pg_reload_conf()")
    await until(is_applied)


@asynccontextmanager
async def cancelling_standby_waits(server):
    """Yields a list with an item for each cancelled commit."""

    async def cancel():
        while not is_done.is_set():
            sql = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            cancelled.extend(await operator.fetch(sql))
            await asyncio.sleep(0.01)

    operator, cancelled, is_done = await asyncpg.connect(server.dsn), [], asyncio.Event()
    await require_standby(operator, "absent")
    task = asyncio.create_task(cancel())
    try:
        await until(lambda: commit_waits(server, cancelled))
        cancelled.clear()
        yield cancelled
    finally:
        is_done.set()
        await task
        await require_standby(operator, "")
        await operator.close()


async def commit_waits(server, cancelled):
    """The setting takes effect only once the checkpointer has read it."""
    connection = await asyncpg.connect(server.dsn)
    await connection.execute("SELECT pg_logical_emit_message(true, '', '')")
    await connection.close()
    return bool(cancelled)


@pytest.mark.parametrize("method", ["deposit", "deposit_with_sql"])
async def test_unreplicated_commit_and_its_retries_are_not_acknowledged(server, method):
    async with Cluster("bank", kinds=[Account], extensions=[PostgresStateStore(server.dsn)]) as cluster:
        await cluster.grain(Account, method, timeout=30).deposit()

        async with cancelling_standby_waits(server) as cancelled:
            with pytest.raises(DbgrainsError) as raised:
                await getattr(cluster.grain(Account, method, timeout=1, idempotency_key="1"), method)()
            with pytest.raises(DbgrainsError):
                await getattr(cluster.grain(Account, method, timeout=1, idempotency_key="1"), method)()

        assert cancelled
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN
        assert await getattr(cluster.grain(Account, method, timeout=30, idempotency_key="1"), method)() == 2
