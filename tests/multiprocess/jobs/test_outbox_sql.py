"""The jobs of `outbox.sql`, while members are killed or upgraded."""

import random
from contextlib import AsyncExitStack

import asyncpg
import pytest

from dbgrains import Cluster
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.multiprocess.jobs.receipts import Till
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"), pytest.mark.timeout(300)]


class Shop:
    """An application with its own connection, and the members that run its jobs."""

    def __init__(self, url, database, stack):
        self.url, self.database, self.stack = url, database, stack
        self.client = Cluster("shop", postgres=url, client=True)

    async def start_member(self, environment=None):
        module = "tests.multiprocess.jobs.receipts"
        member = await MemberProcess.start(module, self.url, environment=environment, ready_timeout_s=90)
        return await self.stack.enter_async_context(member)

    async def order(self, number, end="COMMIT"):
        job = self.client.outbox.sql(self.client.grain(Till, str(number % 50)).issue, number)
        await self.database.execute(f"BEGIN; {job}; {end}")

    async def until(self, condition):
        await until(lambda: self.database.fetchval(f"SELECT {condition}"), timeout=120)

    async def final_receipts(self):
        await self.until("NOT EXISTS (SELECT FROM dbgrains_reminders WHERE plan LIKE '%issue%')")
        return await self.database.fetchval("SELECT ARRAY(SELECT number FROM receipts ORDER BY number)")


@pytest.fixture
async def shop():
    async with AsyncExitStack() as stack:
        url = stack.enter_context(PostgresServer()).dsn
        database = await asyncpg.connect(url)
        stack.push_async_callback(database.close)
        await database.execute("CREATE TABLE receipts (number int)")
        yield Shop(url, database, stack)


async def test_only_commits_start_jobs(shop, seed):
    ends = random.Random(seed).sample(["COMMIT", "ROLLBACK"], counts=[1000, 500], k=1500)
    members = [await shop.start_member(), await shop.start_member()]

    for first in (0, 500, 1000):
        for number in range(first, first + 500):
            await shop.order(number, ends[number])
        await shop.until(f"max(number) >= {first} FROM receipts")  # the members are working on these orders
        members.pop(0).kill()
        members.append(await shop.start_member())

    assert await shop.final_receipts() == [number for number, end in enumerate(ends) if end == "COMMIT"]


async def test_kill_during_move_loses_no_job(shop):
    member = await shop.start_member()
    await shop.database.execute("""
        SELECT pg_advisory_lock(1);
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END';
        CREATE TRIGGER pause BEFORE INSERT ON dbgrains_reminders FOR EACH ROW EXECUTE FUNCTION pause()
    """)
    await shop.order(7)
    await shop.until("EXISTS (SELECT FROM pg_locks WHERE NOT granted)")

    member.kill()
    await shop.database.execute("SELECT pg_advisory_unlock(1)")
    await shop.start_member()

    assert await shop.final_receipts() == [7]


async def test_jobs_run_once_during_upgrade(shop, tmp_path):
    await shop.start_member(environment_of(unpack(PREVIOUS, tmp_path)))
    await shop.order(0)
    assert await shop.final_receipts() == [0]

    await shop.start_member()
    for number in range(1, 50):
        await shop.order(number)

    assert await shop.final_receipts() == list(range(50))
