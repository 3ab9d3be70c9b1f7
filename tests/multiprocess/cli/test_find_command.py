"""`dbgrains find` and `dbgrains index`, with a class that gets its indexes after grains of it were stored."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path

import pytest

from dbgrains import Cluster, Grain, State, StateIndex
from dbgrains.backup.file_format import FORMAT, ExportWriter, Head, check_export
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.cli import stored_orders
from tests.multiprocess.support.commands import run
from tests.released.packages import environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(200)]


class BeforeOrder(Grain, kind="order", transactional=False):
    status = State(str, default="new")
    number = State(int, default=0)

    async def be(self, status: str, number: int) -> None:
        await self.status.save(status)
        await self.number.save(number)


class Order(Grain, listed=True, transactional=False):
    status = State(str, default="new", index=True)
    number = State(int, default=0, index=True)

    async def be(self, status: str, number: int) -> None:
        await self.status.save(status)
        await self.number.save(number)


@dataclass
class TicketData:
    tenant: str
    due: date | None
    token: str = field(default="hunter2", repr=False)


class Ticket(Grain, transactional=True):
    data = State(TicketData)
    inbox = StateIndex(data, "tenant", "due")

    async def put(self, data: TicketData) -> None:
        self.data.value = data


def desk():
    return Cluster("desk", kinds=[Ticket], redis=os.environ["DESK_REDIS"])


async def test_fields_of_an_index_are_searched_with_their_values(monkeypatch):
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        monkeypatch.setenv("DESK_REDIS", redis.url)
        find = ("find", "ticket", "--program", f"{__name__}:desk", "--timeout", "30")
        async with desk() as cluster:
            for name, due in {"a": None, "b": date(2030, 5, 9), "c": date(2030, 5, 1)}.items():
                await cluster.grain(Ticket, name, timeout=30).put(TicketData("acme", due))
            assert (await run("index", *find[1:]))[0] == 0
            in_range = await run(*find, "tenant=acme", "due>2030-05-01")
            first = json.loads((await run(*find, "inbox.tenant=acme", "--values", "data", "--limit", "2", "--json"))[1])
            rest = await run(*find, "tenant=acme", "--values", "data", "--after", first["after"])
            skipping = await run(*find, "due=null")

    assert in_range[1] == "ticket/b\n"
    assert (first["grains"], [one["due"] for one in first["values"]]) == (["c", "b"], ["2030-05-01", "2030-05-09"])
    assert rest[1] == 'ticket/a  {"tenant": "acme", "due": null, "token": "**********"}\n'
    assert 'needs StateIndex(data, "due")' in skipping[2]


async def test_indexes_are_added_to_stored_grains():
    async with EmbeddedRedis() as redis:
        where = ("--redis", redis.url, "--cluster", "shop", "--timeout", "30")
        async with Cluster("shop", kinds=[BeforeOrder], redis=redis.url) as cluster:
            orders = [cluster.grain(BeforeOrder, f"o {number}", timeout=30) for number in range(60)]
            await asyncio.gather(*(order.be("open" if n % 2 else "paid", n - 5) for n, order in enumerate(orders)))

        async with Cluster("shop", kinds=[Order], redis=redis.url) as cluster:
            await cluster.grain(Order, "new one", timeout=30).be("open", 100)
            done = await run("index", "order", *where)
            first = await run("find", "order", "status=open", "--limit", "20", "--json", *where)
            page = json.loads(first[1])
            second = await run("find", "order", "status=open", "--after", page["after"], "--json", *where)
            below = await run("find", "order", "number>=-3", "number<0", *where)
            total = await run("find", "order", "status=open", "--count", *where)
            newest = await run("find", "order", "number>0", "--descending", "--limit", "2", *where)
            wrong = await run("find", "order", "color=red", *where)
            found = [order.cluster_identity.identity async for order in cluster.find(Order)]
            active = len(cluster.activations())

    assert (total[1], newest[1]) == ("31\n", "order/new one\norder/o 59\n")
    assert (done[0], done[1]) == (0, "The indexes of order are complete: 60 of 61 grains were added.\n"), done
    assert [len(page["grains"]), len(json.loads(second[1])["grains"])] == [20, 11]
    assert below[1].split("\n") == ["order/o 2", "order/o 3", "order/o 4", ""]
    assert "'color=red' can't be searched for: 'color' has no index" in wrong[2]
    assert "States of Order with an index: status, number" in wrong[2]
    assert (len(found), active) == (61, 1), "looking activates nothing"


class StoredOrder(Grain, kind="order", listed=True, transactional=False):
    """The class of `stored_orders`, as it is today."""

    status = State(str, default="new", index=True)

    async def be(self, status: str) -> None:
        await self.status.save(status)


async def store_all(status: str, *urls: str, version: Path) -> None:
    """Give all orders a status, in a member of a released version."""
    command = [sys.executable, "-m", "tests.multiprocess.cli.stored_orders", status, *urls]
    environment = os.environ | environment_of(version)
    await asyncio.to_thread(subprocess.run, command, env=environment, timeout=60, check=True)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("released", "database"), [("0.1.0", "redis"), ("e41f445", "redis"), ("e41f445", "postgres"), ("0.10.0", "redis")]
)
async def test_released_data_can_be_indexed(released, database, tmp_path):
    if database == "postgres" and binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    old = unpack(released, tmp_path)

    async def add_to_index(cluster: Cluster) -> int:
        done = await run("index", "order", "--redis", urls[0], "--cluster", cluster.name, "--timeout", "30", "--json")
        assert done[0] == 0, done
        return json.loads(done[1])["added"]

    async def find(cluster: Cluster) -> dict[str, list[str]]:
        searches = {status: [StoredOrder.status == status] for status in ("open", "paid", "sent")} | {"all": []}
        return {
            name: sorted([order.cluster_identity.identity async for order in cluster.find(StoredOrder, *conditions)])
            for name, conditions in searches.items()
        }

    with ExitStack() as stack:
        urls = [stack.enter_context(EmbeddedRedis()).url]
        if database == "postgres":
            urls.append(stack.enter_context(PostgresServer()).dsn)
        first, *others = everyone = sorted(stored_orders.IDENTITIES)

        await store_all("open", *urls, version=old)
        async with stored_orders.orders(StoredOrder, *urls) as cluster:
            assert await add_to_index(cluster) == len(everyone)
            await cluster.grain(StoredOrder, first, timeout=30).be("paid")
            assert await find(cluster) == {"open": others, "paid": [first], "sent": [], "all": everyone}

        await store_all("sent", *urls, version=old)  # the older version, which has no index, is back for a while
        async with stored_orders.orders(StoredOrder, *urls) as cluster:
            assert await add_to_index(cluster) == len(everyone)
            assert await find(cluster) == {"open": [], "paid": [], "sent": everyone, "all": everyone}


@pytest.mark.thorough
@pytest.mark.parametrize("released", ["0.1.0", "e41f445"])
async def test_released_data_moves_to_other_redis(released, tmp_path):
    file, names = str(tmp_path / "orders.jsonl"), stored_orders.IDENTITIES
    with EmbeddedRedis() as old, EmbeddedRedis() as new:
        await store_all("open", old.url, version=unpack(released, tmp_path))

        written = await run("export", "--out", file, "--redis", old.url, "--cluster", stored_orders.NAME)
        mistyped = ("--kind", "Order", "--out", f"{file}.none", "--redis", old.url, "--cluster", stored_orders.NAME)
        code, _, errors = await run("export", *mistyped)
        assert (code, "No grain of kind 'Order'" in errors) == (1, True)
        moved = await run("import", file, "--redis", new.url, "--cluster", stored_orders.NAME, "--json")
        again = await run("import", file, "--redis", new.url, "--cluster", stored_orders.NAME)

        async with stored_orders.orders(StoredOrder, new.url) as cluster:
            await run("index", "order", "--redis", new.url, "--cluster", stored_orders.NAME)
            found = [
                order.cluster_identity.identity
                async for order in cluster.find(StoredOrder, StoredOrder.status == "open")
            ]

    assert written[0] == 0, written
    assert json.loads(moved[1])["grains"] == len(names), moved
    assert moved[2].count("Redis is new") == 1, moved
    assert "The first search rebuilds an index" in " ".join(again[1].split()), again
    assert sorted(found) == sorted(names)


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_import_and_export_prefer_postgres(tmp_path):
    file = str(tmp_path / "orders.jsonl")
    with EmbeddedRedis() as redis, PostgresServer() as postgres:
        await store_all("open", redis.url, version=unpack("0.2.0", tmp_path))
        common = ("--redis", redis.url, "--cluster", stored_orders.NAME, "--json")
        await run("export", "--out", file, *common)
        redis.reply_to("FLUSHALL")

        imported = await run("import", file, "--postgres", postgres.dsn, *common)
        exported = await run("export", "--out", f"{file}.copy", "--postgres", postgres.dsn, *common)

    for code, output, errors in (imported, exported):
        assert (code, json.loads(output)["grains"]) == (0, len(stored_orders.IDENTITIES))
        assert "Only PostgreSQL was" in errors


async def test_import_of_0_3_0_ignores_postgres_variable(tmp_path):
    file, released = str(tmp_path / "orders.jsonl"), unpack("0.3.0", tmp_path)
    with EmbeddedRedis(skip_quarantine=True) as redis:
        await store_all("open", redis.url, version=released)
        source = ("--redis", redis.url, "--cluster", stored_orders.NAME)
        await run("export", "--out", file, *source, **environment_of(released))
        variables = {"DBGRAINS_REDIS": redis.url, "DBGRAINS_CLUSTER": "copy", "DBGRAINS_POSTGRES": "invalid://"}

        imported = await run("import", file, "--json", **variables)
        exported = await run("export", "--out", f"{file}.copy", "--json", **variables)

    assert check_export(Path(file))[0].dbgrains_export == 1
    for code, output, errors in (imported, exported):
        assert (code, json.loads(output)["grains"]) == (0, len(stored_orders.IDENTITIES)), errors


async def test_import_names_omitted_grains(tmp_path):
    file = tmp_path / "shop.jsonl"
    with ExportWriter(file, Head(FORMAT, "shop")) as writer:
        writer.finish(["cart/busy"])

    with EmbeddedRedis() as redis:
        code, _, told = await run("import", str(file), "--redis", redis.url, "--cluster", "shop")

    assert code == 1
    assert "during the export: cart/busy" in " ".join(told.split())
