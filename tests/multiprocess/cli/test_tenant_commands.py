"""`export` and `forget` with `--prefix`, and the exit codes of `migrate`."""

import asyncio
import json
import os
from contextlib import AsyncExitStack

import pytest

from dbgrains import Cluster, Grain, State, readonly, workflow
from dbgrains.backup.file_format import read_export
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.commands import run

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(200)]


class Ticket(Grain, transactional=True):
    title = State(str, default="")
    priority = State(int, default=int(os.environ.get("PRIORITY", "1")))

    async def open(self) -> None:
        self.title.value = "printer"

    @readonly
    async def read(self) -> str:
        return self.title.value

    @workflow
    async def escalate(self) -> None:
        await asyncio.sleep(3600)


def program():
    return Cluster("desk", kinds=[Ticket], **json.loads(os.environ["DATABASE"]))


@pytest.fixture(params=["redis", "postgres"])
async def cluster(request, monkeypatch):
    async with AsyncExitStack() as stack:
        if request.param == "redis":
            url = (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url
        elif binaries() is None:
            pytest.skip("PostgreSQL is not installed")
        else:
            url = stack.enter_context(PostgresServer()).dsn
        monkeypatch.setenv("DATABASE", json.dumps({request.param: url}))
        monkeypatch.setenv("DBGRAINS_PROGRAM", "tests.multiprocess.cli.test_tenant_commands:program")
        yield await stack.enter_async_context(program())


async def test_one_tenant_is_exported_and_deleted(cluster, tmp_path):
    tickets = {name: cluster.grain(Ticket, name, timeout=60) for name in ("a*:1", "a*:ü/2", "ab:1")}
    await asyncio.gather(*(ticket.open() for ticket in tickets.values()))
    await cluster.grain(Ticket, "a*:3", timeout=60).escalate.start()
    export = ("export", "--kind", "ticket", "--out", str(tmp_path / "file"), "--prefix")
    forget = ("forget", "ticket", "--timeout", "30", "--prefix")

    await run(*export, "a*:")
    assert {grain.identity for grain in read_export(tmp_path / "file")} == {"a*:1", "a*:ü/2"}
    assert "prefix 'a*:'" in (await run(*export, "ab:"))[2]
    assert (await run(*forget, "", "--yes"))[0] == 2
    assert "Add --yes to delete 3 grains" in (await run(*forget, "a*:", "--json"))[1]
    assert (await run(*forget, "a*:", "--yes"))[:2] == (0, "Deleted the data of 3 grains, including 1 workflow run.\n")
    assert [await ticket.read() for ticket in tickets.values()] == ["", "", "printer"]


@pytest.mark.parametrize("cluster", ["redis"], indirect=True)
async def test_exit_codes_of_migrate(cluster):
    await cluster.grain(Ticket, "a", timeout=60).open()

    code, output, _ = await run("migrate", "--check", PRIORITY="2")
    assert (code, output.split(":")[0]) == (1, "ticket.priority  1 of 1 value")
    code, output, _ = await run("migrate", "--erase-removed", "--json")
    assert (code, "Add --yes" in output) == (2, True)
    code, output, _ = await run("migrate", "--store-defaults", "--json", "--timeout", "30")
    assert (code, json.loads(output)["writes"]) == (0, 1)
