"""A PostgreSQL whose disk is full. A trigger raises the server's error, because a test cannot mount a file system."""

import json
from collections import Counter

import psycopg
import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    Grain,
    GrainError,
    Outcome,
    Reminders,
    State,
    StorageUnavailableError,
    Topics,
    idempotent,
    readonly,
    transaction,
)
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support import commands
from tests.support.waiting import until

pytestmark = [pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"), pytest.mark.thorough]

NO_SPACE = """
CREATE FUNCTION no_space() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN RAISE SQLSTATE '53100' USING MESSAGE = 'could not extend file "base/5/16384": No space left on device'; END $$
"""

attempts = Counter()


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    @idempotent
    async def assign(self, amount: int) -> None:
        attempts["assign"] += 1
        self.balance.value = amount

    async def audit(self, amount: int) -> None:
        attempts["audit"] += 1
        self.balance.value = amount
        async with transaction(self) as tx:
            await (await tx.connection()).execute("INSERT INTO audit VALUES ($1)", amount)

    @readonly
    async def read(self) -> int:
        return self.balance.value


class Reporter(Grain):
    async def report(self, text: str) -> None:
        attempts["report"] += 1
        await self.context.cluster.publisher().publish("news", text, timeout=1)


class Database:
    def __init__(self, postgres, redis):
        self.urls = {"postgres": postgres, "redis": redis}
        self.execute(f"{NO_SPACE}; CREATE TABLE audit (amount int)")

    def execute(self, statement):
        with psycopg.connect(self.urls["postgres"], autocommit=True) as connection:
            connection.execute(statement)

    def fill(self, table):
        self.execute(f"CREATE TRIGGER no_space BEFORE INSERT OR UPDATE ON {table} EXECUTE FUNCTION no_space()")

    def enlarge(self):
        self.execute("DROP FUNCTION no_space CASCADE")

    async def doctor(self):
        """The exit code and the findings."""
        options = [f"--{name}={url}" for name, url in self.urls.items()]
        code, output, _ = await commands.run("doctor", "--json", "--cluster=bank", *options)
        return code, {finding["check"]: finding for finding in json.loads(output)}


@pytest.fixture
def database():
    attempts.clear()
    with PostgresServer() as postgres, EmbeddedRedis(skip_quarantine=True) as redis:
        yield Database(postgres.dsn, redis.url)


@pytest.fixture
async def cluster(database):
    topics, config = Topics(keep={"news": 3600}), ClusterConfig(request_timeout_s=30)
    async with Cluster(
        "bank", kinds=[Account, Reporter], extensions=[topics], config=config, **database.urls
    ) as cluster:
        yield cluster


WRITES = pytest.mark.parametrize(("method", "table"), [("assign", "dbgrains_values"), ("audit", "audit")])


@WRITES
async def test_job_keeps_its_attempts(database, cluster, method, table):
    ada = cluster.grain(Account, "ada")
    database.fill(table)

    await cluster.outbox.options(attempts=1).call(getattr(ada, method), 10)
    await until(lambda: attempts[method] >= 2, timeout=30)
    database.enlarge()

    async def is_applied():
        return await ada.read() == 10

    await until(is_applied, timeout=30)


@WRITES
async def test_call_fails_without_retries_and_doctor_reports_it(database, cluster, method, table):
    ada = cluster.grain(Account, "ada", idempotency_key="key")
    database.fill(table)

    with pytest.raises(GrainError, match=r"disk is full.*keep_keys") as raised:
        await getattr(ada, method)(10)

    assert raised.value.raised is StorageUnavailableError
    assert raised.value.outcome is not Outcome.MAY_HAVE_RUN
    assert attempts[method] == 1
    assert await cluster.grain(Account, "ada").read() == 0
    code, findings = await database.doctor()
    assert code == 1
    assert "disk is full" in findings["writes to postgres"]["found"]
    assert "keep_keys" in findings["writes to postgres"]["found"]


async def test_lack_of_shared_memory_is_no_full_disk(database, cluster):
    message = 'could not resize shared memory segment "/PostgreSQL.2753" to 8388608 bytes: No space left on device'
    database.fill("audit")
    database.execute(
        "CREATE OR REPLACE FUNCTION no_space() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$ BEGIN RAISE SQLSTATE '53100' USING MESSAGE = '{message}'; END $$"
    )

    job = await cluster.outbox.options(attempts=1).call(cluster.grain(Account, "ada").audit, 10)

    async def has_failed():
        return await cluster.outbox.status(job) == "failed"

    await until(has_failed, timeout=30)
    code, findings = await database.doctor()
    assert (attempts["audit"], code, findings["writes to postgres"]["status"]) == (1, 0, "ok")


async def test_publish_reports_the_full_disk(database, cluster):
    await cluster.publisher().publish("news", "first")
    database.fill("dbgrains_messages")

    with pytest.raises(StorageUnavailableError, match="disk is full") as raised:
        await cluster.publisher().publish("news", "second", timeout=2)

    assert raised.value.outcome is Outcome.NOT_STARTED


async def test_job_that_publishes_keeps_its_attempts(database, cluster):
    await cluster.publisher().publish("news", "first")
    database.fill("dbgrains_messages")

    await cluster.outbox.options(attempts=1).call(cluster.grain(Reporter, "ada").report, "second")
    await until(lambda: attempts["report"] >= 2, timeout=30)
    database.enlarge()

    messages = cluster.messages("news", start="first")
    assert [(await anext(messages)).value for _ in range(2)] == ["first", "second"]


async def test_messages_of_the_outbox_keep_their_order(database):
    extensions = [Topics(keep={"news": 3600}), Reminders(call_timeout_s=1)]
    async with Cluster("bank", kinds=[Account], extensions=extensions, **database.urls) as cluster:
        await cluster.publisher().publish("news", 0, timeout=30)
        database.fill("dbgrains_messages")
        for number in range(1, 6):
            await cluster.outbox.publish("news", number)

        with pytest.raises(StorageUnavailableError):  # it outlasts the timeouts of the jobs
            await cluster.publisher().publish("news", -1, timeout=4)
        database.enlarge()

        messages = cluster.messages("news", start="first")
        assert [(await anext(messages)).value for _ in range(6)] == list(range(6))


@pytest.mark.parametrize(("limit", "status"), [("-1", "ok"), ("512kB", "warning")])
async def test_doctor_writes_a_temporary_file(database, limit, status):
    database.execute(f"ALTER DATABASE postgres SET temp_file_limit = '{limit}'")

    code, findings = await database.doctor()

    assert (code, findings["PostgreSQL disk"]["status"]) == (0, status)
