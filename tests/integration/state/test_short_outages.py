"""Calls that are safe to repeat outlast an outage of a real database, and their methods run once."""

import asyncio
import socket
from collections import Counter
from contextlib import asynccontextmanager

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    Outcome,
    State,
    StorageUnavailableError,
    idempotent,
    transaction,
    workflow,
)
from dbgrains.config import RemoteConfig
from dbgrains.testing import until
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.long.chaos.proxy import Proxy, Way

pytestmark = pytest.mark.slow
needs_postgres = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

RUNS = Counter()
before_commit = []


class Meter(Grain, transactional=True):
    total = State(int, default=0)

    async def on_started(self) -> None:
        self.pending = [5, 7]

    @idempotent
    async def flush(self) -> int:
        batch, self.pending = self.pending, []
        return await self.add(sum(batch))

    async def add(self, amount: int) -> int:
        RUNS[self.context.identity] += 1
        self.total.value += amount
        while before_commit:
            before_commit.pop()()
        return self.total.value

    async def add_row(self) -> int:
        async with transaction(self) as tx:
            await (await tx.connection()).execute("INSERT INTO readings VALUES (1)")
        return await self.add(1)

    async def read(self) -> int:
        return self.total.value

    @workflow
    async def approve(self) -> str:
        return await workflow.wait("approval", str)

    @workflow
    async def fill(self) -> int:
        return await self.add(3)


class Planner(Grain, transactional=False):
    plans = State(int, default=0)

    async def on_started(self) -> None:
        self.done = []

    @idempotent
    async def schedule(self, numbers: list[int]) -> None:
        for number in numbers:
            await self.outbox.call(self.do, number)

    async def do(self, number: int) -> None:
        self.done.append(number)

    async def read(self) -> list[int]:
        return self.done

    async def remind(self) -> None:
        await self.reminders.set("check", self.read, after=3600)

    @idempotent
    async def cancel(self) -> bool:
        return await self.reminders.cancel("check")


@asynccontextmanager
async def member_behind_proxy(database):
    """Yields a member, a function that makes its database unreachable for some seconds, and the direct URL."""
    RUNS.clear()
    before_commit.clear()
    if database == "redis":
        with EmbeddedRedis(skip_quarantine=True) as server:
            async with _member("redis", f"redis://127.0.0.1:{server.port}", server.port) as parts:
                yield parts
        return
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    with PostgresServer(settings=["listen_addresses=127.0.0.1", f"port={port}"]):
        async with _member("postgres", f"postgresql://postgres@127.0.0.1:{port}/postgres", port) as parts:
            yield parts


@asynccontextmanager
async def _member(database, url, port):
    async with Proxy(port) as proxy:

        def refuse(seconds):
            proxy.set(Way.REFUSED)
            asyncio.get_running_loop().call_later(seconds, proxy.set, Way.OPEN)

        options = {database: proxy.url(url), "remote": RemoteConfig.bind_to_localhost()}
        async with Cluster("meters", kinds=[Meter, Planner], **options) as cluster:
            await cluster.grain(Meter, "first", timeout=30).read()
            yield cluster, refuse, url


DATABASES = pytest.mark.parametrize("database", ["redis", pytest.param("postgres", marks=needs_postgres)])


@DATABASES
async def test_lost_commit_is_resent(database):
    async with member_behind_proxy(database) as (cluster, refuse, _):
        meter = cluster.grain(Meter, "a")
        before_commit.append(lambda: refuse(1))

        assert await meter.flush() == 12
        assert (await meter.read(), RUNS) == (12, {"a": 1})


@DATABASES
async def test_calls_and_workflows_outlast_an_outage_that_expires_the_lease(database):
    async with member_behind_proxy(database) as (cluster, refuse, _):

        def meter(name, **options):
            return cluster.grain(Meter, name, timeout=30, **options)

        waiting = await meter("waiting").approve.start()
        await meter("active").read()

        refuse(4.5)
        active, new, filled, started, _ = await asyncio.gather(
            meter("active", idempotency_key="1").add(1),
            meter("new", idempotency_key="1").add(2),
            meter("filled").fill(),
            meter("started").approve.start(),
            waiting.signal("approval", "yes"),
        )
        await started.signal("approval", "also")

        assert (active, new, filled, await waiting.result(), await started.result()) == (1, 2, 3, "yes", "also")
        assert RUNS == {"active": 1, "new": 1, "filled": 1}


@needs_postgres
async def test_lost_statements_fail_the_call_and_its_retry_is_applied_once():
    async with member_behind_proxy("postgres") as (cluster, refuse, url):
        admin = await asyncpg.connect(url)
        await admin.execute("CREATE TABLE readings (amount int)")
        meter = cluster.grain(Meter, "a", idempotency_key="1")
        before_commit.append(lambda: refuse(1))

        with pytest.raises(GrainError) as raised:
            await meter.add_row()
        runs = RUNS["a"]
        total = await meter.add_row()
        rows = await admin.fetchval("SELECT count(*) FROM readings")
        await admin.close()

        error = raised.value
        assert (error.raised, error.outcome, error.retryable) == (StorageUnavailableError, Outcome.RAN, True)
        assert (runs, total, rows) == (1, 1, 1)


SLOW_COMMIT = """
CREATE TABLE readings (amount int);
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(2); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER pause AFTER INSERT ON readings INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause();
"""


@needs_postgres
async def test_applied_commit_with_statements_succeeds_without_its_reply():
    async with member_behind_proxy("postgres") as (cluster, refuse, url):
        admin = await asyncpg.connect(url)
        await admin.execute(SLOW_COMMIT)
        call = asyncio.ensure_future(cluster.grain(Meter, "a", idempotency_key="1").add_row())
        async with asyncio.timeout(10):
            while not await admin.fetchval("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"):
                await asyncio.sleep(0.01)

        refuse(2.5)
        total = await call
        rows = await admin.fetchval("SELECT count(*) FROM readings")
        await admin.close()

        assert (RUNS["a"], total, rows) == (1, 1, 1)


async def wait_for_outage(cluster):
    """Return once the member has noticed that its connections are closed, and so sends no more requests."""
    for attempt in range(100):
        try:
            await cluster.outbox.call_later(3600, cluster.grain(Planner, "probe").do, attempt)
        except StorageUnavailableError as error:
            if not error.was_sent:
                return
    pytest.fail("the database is still reachable")


@DATABASES
async def test_job_that_was_not_sent_is_resent_and_keeps_its_order(database):
    async with member_behind_proxy(database) as (cluster, refuse, _):
        planner = cluster.grain(Planner, "a", timeout=30)

        await planner.schedule(list(range(20)))
        await until(lambda: has_done(planner, 20))
        refuse(1)
        await wait_for_outage(cluster)
        await planner.schedule(list(range(20, 40)))
        await until(lambda: has_done(planner, 40))

        assert await planner.read() == list(range(40))


async def has_done(planner, count):
    return len(await planner.read()) >= count


@DATABASES
async def test_cancel_that_was_not_sent_reports_whether_the_reminder_existed(database):
    async with member_behind_proxy(database) as (cluster, refuse, _):
        planner = cluster.grain(Planner, "a", timeout=30)
        await planner.remind()

        for existed in (True, False):
            refuse(0.5)
            await wait_for_outage(cluster)
            assert await planner.cancel() is existed
