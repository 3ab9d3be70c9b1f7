"""`dbgrains workflows --check`, on both databases and on their exports."""

import json
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from dbgrains import Cluster, ClusterConfig
from dbgrains.backup.file_format import ExportWriter, Head, read_export
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support import commands
from tests.support import orders_workflow
from tests.support.orders_workflow import Order, run_in

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]


@pytest.fixture(params=["redis", "postgres"])
async def database(request):
    if request.param == "redis":
        async with EmbeddedRedis(skip_quarantine=True) as redis:
            yield {"redis": redis.url}
    else:
        if binaries() is None:
            pytest.skip("PostgreSQL is not installed")
        with PostgresServer() as postgres:
            yield {"postgres": postgres.dsn}


@pytest.fixture
def cli(database, tmp_path_factory):
    async def run(*arguments, edit=("", ""), code=0):
        source = Path(orders_workflow.__file__).read_text().replace(*edit)
        program = tmp_path_factory.mktemp("program") / "app.py"
        program.write_text(
            f"{source}\nimport dbgrains\ncluster = dbgrains.Cluster('shop', kinds=[Order], **{database})"
        )
        found, output, errors = await commands.run(*map(str, arguments), "--program", str(program))
        assert found == code, output + errors
        return json.loads(output) if "--json" in arguments else output

    return run


async def test_only_breaking_edit_fails_check(database, cli, tmp_path):
    check, before, after = ("workflows", "--check"), tmp_path / "before.jsonl", tmp_path / "after.jsonl"
    async with Cluster("shop", kinds=[Order], config=ClusterConfig(request_timeout_s=60), **database) as cluster:
        waiting, blocked, _ = [await run_in(cluster, state) for state in ("waiting", "blocked", "failed")]
        text = await cli(*check, "order.fulfil")
    assert f"1 run would stay blocked:\n  {blocked.id}" in text and "Checked 2 unfinished runs: none" in text
    await cli("export", "--out", before)

    for source in ((), (before,)):
        report = await cli(*check, *source, "--json", edit=("await self.pack()", "print('packed')"), code=1)
        outcomes = {run["id"]: run["outcome"] for run in report["runs"]}
        assert outcomes == {waiting.id: "blocks", blocked.id: "stays_blocked"}
    assert "2 runs would have no workflow" in await cli(*check, edit=("def fulfil", "def deliver"), code=1)

    await cli("export", "--out", after)
    assert sorted(before.read_text().splitlines()[:-1]) == sorted(after.read_text().splitlines()[:-1])


async def test_stored_start_of_renamed_workflow_fails_check(database, cli, tmp_path):
    check, export = ("workflows", "--check"), tmp_path / "export.jsonl"
    async with Cluster("shop", kinds=[Order], config=ClusterConfig(request_timeout_s=60), **database) as cluster:
        job = await cluster.outbox.options().call_later(timedelta(days=1), cluster.grain(Order, "17").fulfil, "gift")
    await cli("export", "--out", export)
    await cli(*check)

    for source in ((), (export,)):
        text = await cli(*check, *source, edit=("def fulfil", "def deliver"), code=1)
        assert f"1 stored call would have no method or workflow:\n  {job}: the job calls order.fulfil" in text


@pytest.mark.parametrize("database", ["redis"], indirect=True)
async def test_unreadable_run_fails_check(database, cli, tmp_path):
    intact, damaged = tmp_path / "intact.jsonl", tmp_path / "damaged.jsonl"
    async with Cluster("shop", kinds=[Order], config=ClusterConfig(request_timeout_s=60), **database) as cluster:
        run = await run_in(cluster, "waiting")
    await cli("export", "--out", intact)
    with ExportWriter(damaged, Head(1, "shop")) as writer:
        for grain in read_export(intact):
            writer.write(replace(grain, maps={}))
        writer.finish()

    text = await cli("workflows", "--check", damaged, code=1)

    assert f"1 run could not be read:\n  {run.id}" in text and "The check is incomplete" in text


@pytest.mark.parametrize("database", ["redis"], indirect=True)
@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["order.fulfill"], "neither an export file nor a workflow"),
        ([__file__], "not written by `dbgrains export`"),
        (["order.fulfil", "--cancel"], "--check takes only"),
        ([], "Check the cluster name"),
    ],
)
async def test_wrong_command_never_passes(cli, arguments, advice):
    assert advice in (await cli("workflows", "--check", *arguments, "--json", code=2))["error"]["text"]
