"""The commands against members on PostgreSQL, alone and with Redis."""

import asyncio
import json
import os
import subprocess
import sys
from datetime import timedelta

import asyncpg
import pytest
from playwright.async_api import expect
from typer.testing import CliRunner

from dbgrains import Cluster, ClusterConfig, Grain, State, transaction
from dbgrains.cli.application import application_for
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support import commands
from tests.support.browser import browser_page, needs_chromium
from tests.support.orders_workflow import Order, run_in
from tests.support.waiting import until

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(240),
    pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"),
]

PROGRAM = "tests.multiprocess.cli.test_postgres:shop"


class Till(Grain, transactional=False):
    total = State(int, default=0, index=True)

    @transaction
    async def pay(self, amount: int = 1) -> int:
        self.total.value += amount
        return self.total.value

    async def token(self) -> int:
        return self.context.token

    async def pay_tomorrow(self) -> None:
        await self.reminders.set("rent", self.pay, after=timedelta(days=1))


def shop(**options):
    urls = {"redis": os.environ.get("DBGRAINS_REDIS"), "postgres": os.environ["DBGRAINS_POSTGRES"]}
    return Cluster("shop", kinds=[Till, Order], config=ClusterConfig(request_timeout_s=60), **urls, **options)


@pytest.fixture
def postgres(monkeypatch):
    with PostgresServer() as server:
        monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
        monkeypatch.setenv("DBGRAINS_POSTGRES", server.dsn)
        monkeypatch.setenv("DBGRAINS_CLUSTER", "shop")
        yield server.dsn


@pytest.fixture(params=["alone", "with-redis"])
def databases(request, postgres, monkeypatch):
    """The options that select the databases. Their variables are set too."""
    if request.param == "alone":
        yield ["--postgres", postgres]
        return
    with EmbeddedRedis(skip_quarantine=True) as redis:
        monkeypatch.setenv("DBGRAINS_REDIS", redis.url)
        yield ["--postgres", postgres, "--redis", redis.url]


@pytest.fixture
async def sql(postgres):
    connection = await asyncpg.connect(postgres)
    yield connection
    await connection.close()


@pytest.fixture
async def client(databases):
    """A client of two members under `dbgrains run`."""
    command = [sys.executable, "-m", "dbgrains", "run", PROGRAM, "--workers", "2"]
    process = await asyncio.to_thread(subprocess.Popen, command)
    try:
        async with shop(client=True) as cluster:
            await until(lambda: len(cluster.members) == 2, 90)
            yield cluster
    finally:
        process.terminate()
        assert await asyncio.to_thread(process.wait) == 0


async def cli(*arguments, code=0):
    given = [*arguments, "--json", "--timeout", "60"]
    result = await asyncio.to_thread(CliRunner().invoke, application_for(given), given, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return json.loads(result.stdout)


async def findings(*arguments, code=0):
    return {finding["check"]: finding for finding in await cli("doctor", *arguments, code=code)}


async def test_export_and_import_use_the_only_database_in_the_environment(postgres, tmp_path):
    async with shop() as cluster:
        await cluster.grain(Till, "front").pay(5)

    assert (await cli("export", "--out", str(tmp_path / "shop.jsonl")))["grains"] == 1
    assert (await cli("import", str(tmp_path / "shop.jsonl"), "--cluster", "copy"))["grains"] == 1


async def test_operator_inspects_and_changes_cluster(client):
    till = client.grain(Till, "front")
    await till.pay_tomorrow()
    run = await run_in(client, "waiting")
    await client.publisher().publish("sales", "tea")

    assert await cli("call", "till/front", "pay", '{"amount": 5}') == 5
    assert len(await cli("members")) == len(await cli("members", "--program", PROGRAM)) == 2
    host = (await cli("where", "till/front"))["member"]
    assert host in str(await cli("why", "till/front", "--state"))
    assert host in str(await cli("top"))
    assert host in str(await cli("events"))
    assert "front" in str(await cli("activations", "--kind", "till"))
    await cli("index", "till")
    assert "front" in str(await cli("find", "till", "total=5"))
    assert "rent" in str(await cli("reminders"))
    assert "sales" in str(await cli("topics"))
    assert {"PostgreSQL version", f"{host} port"} <= (await findings()).keys()
    assert f"{host} port" in await findings("--program", PROGRAM)

    await cli("workflows", run.id, "--signal", "approval", "--data", '"ada"')
    assert await run.result() == "label for secret by ada"

    await cli("end", "till/front")
    await cli("drain", host)
    assert await till.pay(1) == 6

    await cli("forget", "till/front", "--yes")
    assert await till.pay(1) == 1
    assert "rent" not in str(await cli("reminders"))


@needs_chromium
async def test_dashboard_deactivates_with_exact_token(databases):
    command = [sys.executable, "-m", "dbgrains", "dashboard", "--port", "0", "--actions", *databases]
    async with browser_page(requests_may_fail=True) as page, shop() as cluster:
        process = await asyncio.to_thread(subprocess.Popen, command, stdout=subprocess.PIPE, text=True)
        try:
            await page.goto((await asyncio.to_thread(process.stdout.readline)).strip())
            await expect(page.get_by_text("Cluster shop, as of")).to_be_visible()
            till = cluster.grain(Till, "front")
            token = await till.token()

            await page.get_by_role("searchbox").fill("till/front")
            await page.get_by_role("button", name="Find").click()
            await expect(page.get_by_text(f"token {token}")).to_be_visible()
            page.once("dialog", lambda dialog: dialog.accept())
            await page.get_by_role("button", name="Deactivate").click()

            await expect(page.get_by_text("is not active")).to_be_visible()
            assert await till.token() > token
        finally:
            process.terminate()
            await asyncio.to_thread(process.communicate)


async def test_inspection_creates_no_tables(sql):
    assert await cli("members", code=1) == []
    assert (await findings())["members"]["status"] == "warning"

    assert await sql.fetch("SELECT FROM pg_tables WHERE schemaname = 'public'") == []


@pytest.mark.parametrize("option", ["--postgres", "--program"])
async def test_doctor_warns_of_durability_and_connections(postgres, sql, option, tmp_path, monkeypatch):
    await sql.execute("CREATE ROLE shop LOGIN CONNECTION LIMIT 4")
    url = postgres.replace("postgres@", "shop@")
    (tmp_path / "limited.py").write_text(f"from dbgrains import Cluster\ncluster = Cluster('shop', postgres={url!r})")
    monkeypatch.syspath_prepend(tmp_path)

    found = await findings(option, url if option == "--postgres" else "limited:cluster")

    assert found["PostgreSQL persistence"]["advice"] == "turn on fsync"
    assert "CONNECTION LIMIT of the role" in found["PostgreSQL connections"]["advice"]


async def test_doctor_reports_missing_database(postgres):
    found = await findings("--postgres", postgres.replace("/postgres?", "/shpo?"), code=1)

    assert '"shpo" does not exist' in found["PostgreSQL"]["found"]


async def test_forget_rejects_unused_database(postgres):
    other = postgres.replace("/postgres?", "/staging?")

    reply = await cli("forget", "till/front", "--program", PROGRAM, "--postgres", other, code=2)

    assert "Give only one of them" in reply["error"]["text"]


async def test_demo_loses_nothing_and_spares_other_rows(databases, sql):
    async with shop() as cluster:
        await cluster.grain(Till, "front").pay(5)

    code, output, errors = await commands.run("demo", "--json", "--seconds", "4", "--counters", "60", *databases)

    assert code == 0, output + errors
    report = json.loads(output)
    assert report["counters_of_killed"] == report["back_elsewhere"] > 0
    assert report["sum_of_counters"] == report["acknowledged"]
    tables = await sql.fetch("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    owners = await sql.fetch(" UNION ".join(f"SELECT cluster FROM {table}" for (table,) in tables))
    assert [name for (name,) in owners] == ["shop"]


async def test_bench_measures_postgres(postgres):
    rows = json.loads(await commands.run_well("bench", "--json", "--seconds", "0.2", "--postgres", postgres))

    assert rows[0]["name"].startswith("PostgreSQL")
    assert all(row["value"] > 0 for row in rows)
