"""`outbox.sql`: jobs and workflows that commit with the application's own transaction."""

import asyncio
import sys
import uuid
from datetime import timedelta
from functools import partial
from urllib.parse import quote

import asyncpg
import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    PostgresStateStore,
    Reminders,
    State,
    SyncCluster,
    transaction,
    workflow,
)
from dbgrains.backends.postgres.reminders import MOVED_MAX
from dbgrains.backends.postgres.search_path import configured_path, first_schema
from dbgrains.jobs.queue import waker
from dbgrains.testing.postgres_server import binaries
from tests.support.postgres_servers import new_postgres
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

AWKWARD = "O'Neil \"; -- %s :name $1 ? {x} \\ é"


class Diary(Grain, transactional=False):
    lines = State(list[str], default_factory=list)

    @transaction
    async def add(self, line: str) -> None:
        self.lines.value = [*self.lines.value, line]

    @transaction
    async def add_twice(self, line: str) -> None:
        self.lines.value = [*self.lines.value, line, line]

    async def read(self) -> list[str]:
        return self.lines.value

    async def hang(self) -> None:
        await asyncio.Event().wait()

    @workflow
    async def shout(self, line: str) -> str:
        return line.upper()


def member(url):
    states = PostgresStateStore(url)
    return Cluster("shop", kinds=[Diary], extensions=[states, Reminders(states.reminder_store())])


def ada(cluster):
    return cluster.grain(Diary, "ada")


async def lines_after_jobs(cluster, identity="ada"):
    await cluster.reminders.pass_time(timedelta(minutes=1))
    return await cluster.grain(Diary, identity).read()


def execute(url, *statements):
    with psycopg.connect(url, autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement)


def new_database(server):
    name = f"d{uuid.uuid4().hex}"
    execute(server.dsn, f"CREATE DATABASE {name}")
    return server.dsn.replace("/postgres?", f"/{name}?")


@pytest.fixture(scope="module")
def server():
    with new_postgres() as server:
        yield server


@pytest.fixture
def url(server):
    return new_database(server)


async def with_asyncpg(url, rolled_back, committed):
    connection = await asyncpg.connect(url)
    for statement in ("BEGIN", rolled_back, "ROLLBACK", "BEGIN ISOLATION LEVEL SERIALIZABLE", committed, "COMMIT"):
        await connection.execute(statement)
    await connection.close()


async def with_psycopg(url, rolled_back, committed):
    with psycopg.connect(url) as connection:
        connection.execute(committed, ())
        with connection.transaction(force_rollback=True):  # a savepoint
            connection.execute(rolled_back)


async def with_sqlalchemy(url, rolled_back, committed):
    engine = create_engine("postgresql+psycopg://", creator=partial(psycopg.connect, url), poolclass=NullPool)
    with Session(engine) as session:
        session.execute(text(rolled_back))
        session.rollback()
        session.execute(text(committed))
        session.commit()


async def with_async_sqlalchemy(url, rolled_back, committed):
    connect = partial(asyncpg.connect, url)
    async with AsyncSession(
        create_async_engine("postgresql+asyncpg://", async_creator=connect, poolclass=NullPool)
    ) as session:
        await session.execute(text(rolled_back))
        await session.rollback()
        await session.execute(text(committed))
        await session.commit()


@pytest.mark.slow
@pytest.mark.parametrize("driver", [with_asyncpg, with_psycopg, with_sqlalchemy, with_async_sqlalchemy])
async def test_only_committed_job_runs(url, driver):
    schema = '"' + AWKWARD.replace('"', '""') + '"'
    execute(url, f"CREATE SCHEMA {schema}")
    async with member(f"{url}&search_path=missing,{quote(schema)}") as cluster:
        add = cluster.grain(Diary, AWKWARD).add

        await driver(url, cluster.outbox.sql(add, "rolled back"), cluster.outbox.sql(add, AWKWARD + "\0"))

        assert await lines_after_jobs(cluster, AWKWARD) == [AWKWARD + "\0"]


@pytest.mark.slow
async def test_open_transaction_blocks_nothing(url):
    async with member(url) as cluster:
        outbox, add = cluster.outbox.options(key="same"), ada(cluster).add

        with psycopg.connect(url) as slow:
            slow.execute(outbox.sql(add, "slow"))
            execute(url, "SET lock_timeout = '10s'", outbox.sql(add, "fast"))
            assert await lines_after_jobs(cluster) == ["fast"]
            await outbox.call(add, "direct")
            assert await lines_after_jobs(cluster) == ["fast", "direct"]

        assert await lines_after_jobs(cluster) == ["fast", "direct", "slow"]


@pytest.mark.slow
async def test_each_execution_stores_job_in_order(url):
    lines = [str(number) for number in range(MOVED_MAX)]
    async with member(url) as cluster:
        statements = [cluster.outbox.sql(ada(cluster).add, line) for line in lines]

        execute(url, "BEGIN", *statements, *statements, "COMMIT")

        assert await lines_after_jobs(cluster) == lines * 2


@pytest.mark.gate
async def test_key_deduplicates(url):
    async with member(url) as cluster:
        stored, new, add = cluster.outbox.options(key="stored"), cluster.outbox.options(key="new"), ada(cluster).add
        job = await stored.call_later(timedelta(days=1), add, "tomorrow")

        execute(url, "BEGIN", stored.sql(add, "today"), new.sql(add, "first"), new.sql(add, "second"), "COMMIT")

        assert await lines_after_jobs(cluster) == ["first"]
        assert await cluster.outbox.status(job) == "pending"


@pytest.mark.slow
async def test_key_merges_only_jobs_of_one_method(url):
    async with member(url) as cluster:
        stored, new, diary = cluster.outbox.options(key="stored"), cluster.outbox.options(key="new"), ada(cluster)
        await stored.call_later(timedelta(days=1), diary.add, "tomorrow")
        calls = [(stored, diary.add_twice, "a"), (new, diary.add, "b"), (new, diary.add_twice, "c")] * 2

        execute(url, "; ".join(outbox.sql(method, line) for outbox, method, line in calls))

        assert sorted(await lines_after_jobs(cluster)) == ["a", "a", "b", "c", "c"]


async def test_failed_job_with_same_key_gives_way(url):
    async with member(url) as cluster:
        outbox = cluster.outbox.options(key="entry", attempts=1, timeout=timedelta(milliseconds=10))
        job = await outbox.call(ada(cluster).hang)
        await lines_after_jobs(cluster)

        execute(
            url,
            cluster.outbox.options(key="entry").sql(ada(cluster).add, "same"),
            cluster.outbox.options(key="free").sql(ada(cluster).add, "new"),
        )

        assert sorted(await lines_after_jobs(cluster)) == ["new", "same"]
        assert await cluster.outbox.status(job) == "failed"


@pytest.mark.slow
async def test_failure_options_apply(url):
    async with member(url) as cluster:
        handler = partial(ada(cluster).add, "failed")
        outbox = cluster.outbox.options(attempts=1, timeout=timedelta(milliseconds=10), on_failure=handler)

        execute(url, outbox.sql(ada(cluster).hang))

        assert await lines_after_jobs(cluster) == ["failed"]


@pytest.mark.thorough
async def test_client_starts_workflow(url, monkeypatch):
    monkeypatch.setattr(waker, "WAKE_INTERVAL_S", 3600)  # only the client can make the idle member poll
    async with Cluster("shop", kinds=[Diary], postgres=url) as cluster:

        def handle_request():
            with SyncCluster("shop", postgres=url, client=True) as client:
                execute(url, client.outbox.options(key="greeting").sql(ada(client).shout, "hello"))
                client.run(until(client.cluster.runs(Diary.shout).count))

        await asyncio.to_thread(handle_request)

        assert await ada(cluster).shout.options(key="greeting").run.result() == "HELLO"


@pytest.mark.gate
async def test_restricted_roles_and_unstarted_client(url):
    execute(url, "CREATE SCHEMA grains")
    in_schema = f"{url}&options=-csearch_path%3Dgrains"
    async with member(in_schema):
        pass
    execute(
        url,
        "CREATE ROLE web; CREATE ROLE worker; GRANT USAGE ON SCHEMA grains TO web, worker",
        "GRANT INSERT ON grains.dbgrains_reminders TO web",
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA grains TO worker",
    )
    client = Cluster("shop", postgres=in_schema, client=True)

    execute(url, "SET ROLE web", client.outbox.options(attempts=3).sql(ada(client).add, "hello"))

    async with member(f"{in_schema}&role=worker") as cluster:
        assert await until(ada(cluster).read) == ["hello"]


@pytest.mark.thorough
async def test_staged_jobs_are_exported(server, url, tmp_path):
    async with member(url) as cluster:
        keyed, add = cluster.outbox.options(key="once"), ada(cluster).add
    execute(url, cluster.outbox.sql(add, "plain"), keyed.sql(add, "first"), keyed.sql(add, "second"))
    copy, path = new_database(server), tmp_path / "shop.jsonl"

    await command("export", "--out", str(path), "--postgres", url)
    await command("import", str(path), "--postgres", copy)

    async with member(copy) as cluster:
        assert sorted(await lines_after_jobs(cluster)) == ["first", "plain"]


async def command(*arguments):
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "dbgrains", *arguments, "--cluster", "shop")
    assert await process.wait() == 0


async def test_requires_postgres():
    async with Cluster("shop", kinds=[Diary]) as cluster:
        with pytest.raises(ConfigError, match="Pass postgres="):
            cluster.outbox.sql(ada(cluster).add, "hello")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "settings", "schema"),
    [
        ("", {}, None),
        ("search_path=Grains,public", {}, "grains"),
        ('search_path="$user",public', {}, None),
        ('options=-c search_path="My\\ App" -c jit=off', {}, "My App"),
        ("search_path=one", {"search_path": "two"}, "two"),
    ],
)
def test_configured_schema(query, settings, schema):
    assert first_schema(configured_path(f"postgresql:///shop?{query}", settings)) == schema
