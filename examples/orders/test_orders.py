"""The order service, and its gRPC client in Go."""

import asyncio
import importlib
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from dbgrains import GrainError
from dbgrains.testing import cluster_of

HERE = Path(__file__).parent


@pytest.fixture(autouse=True)
def in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the tests out of the databases that the shell's variables name."""
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
    monkeypatch.delenv("DBGRAINS_POSTGRES", raising=False)


@pytest.fixture(scope="module")
def orders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The program, with modules that are generated as the README says."""
    generated = tmp_path_factory.mktemp("generated")
    subprocess.run([sys.executable, "-m", "dbgrains.codegen", "orders.proto", "--out", generated], cwd=HERE, check=True)
    sys.path[:0] = [str(generated), str(HERE)]
    try:
        yield importlib.import_module("orders")
    finally:
        del sys.path[:2]
        for name in ("orders", "orders_grain", "orders_pb2"):
            sys.modules.pop(name, None)


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The program in Go."""
    go = shutil.which("go")
    if go is None:
        pytest.skip("needs Go")
    downloaded = subprocess.run([go, "mod", "download"], cwd=HERE / "client", capture_output=True, check=False)
    if downloaded.returncode:
        pytest.skip(f"Go's modules cannot be downloaded: {downloaded.stderr.decode():.200}")
    program = tmp_path_factory.mktemp("client") / "client"
    subprocess.run([go, "build", "-buildvcs=false", "-o", program, "."], cwd=HERE / "client", check=True)
    return program


@pytest.fixture
async def run(orders: Any, client: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[..., Any]]:
    """Starts the client with arguments, and returns its process."""
    monkeypatch.setenv("ORDERS_PORT", "0")
    async with orders.new_cluster() as cluster:
        (server,) = (one for one in cluster.extensions if hasattr(one, "port"))

        async def start(*arguments: str) -> asyncio.subprocess.Process:
            return await asyncio.create_subprocess_exec(
                client, "-server", f"localhost:{server.port}", *arguments,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env={**os.environ, "NO_PROXY": "localhost"},
            )  # fmt: skip

        yield start


async def test_items_are_added_once_during_shutdown(orders: Any):
    async with cluster_of(2, kinds=[orders.Order], client=True) as cluster:
        order = importlib.import_module("orders_grain").get_order(cluster.client, "1001")

        adding = [asyncio.create_task(order.add(orders.Item(sku=sku, count=1))) for _ in range(10) for sku in "ab"]
        await adding[3]
        [owner] = [member for member in cluster.members if member.activation_count]
        await cluster.leave(owner)
        await asyncio.gather(*adding)

        assert dict((await order.place()).items) == {"a": 10, "b": 10}


async def test_shipment_reduces_stock_once(orders: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ORDERS_PORT", "0")
    async with orders.new_cluster() as cluster:
        order = importlib.import_module("orders_grain").get_order(cluster, "1001")
        await order.add(orders.Item(sku="tea", count=2))
        await order.place()
        await order.ship()
        with pytest.raises(GrainError, match="cannot ship"):
            await order.ship()
        await cluster.pass_time(timedelta(minutes=1))

        assert await cluster.grain(orders.Stock, "tea").has_taken() == 2
        assert await cluster.grain(orders.Payment, "1001").get_receipt()


async def test_slow_watcher_sees_shipment(orders, monkeypatch):
    monkeypatch.setenv("ORDERS_PORT", "0")
    async with orders.new_cluster() as cluster:
        order = importlib.import_module("orders_grain").get_order(cluster, "1001")
        changes = order.watch()
        await anext(changes)
        for _ in range(200):
            await order.add(orders.Item(sku="tea", count=1))
            await asyncio.sleep(0)
        await order.place()
        await order.ship()

        *_, last = [details async for details in changes]

        assert (last.status, last.items["tea"]) == (orders.Details.SHIPPED, 200)


async def test_cancelled_order_is_refunded(orders: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ORDERS_PORT", "0")
    async with orders.new_cluster() as cluster:
        order = importlib.import_module("orders_grain").get_order(cluster, "1001")
        await order.add(orders.Item(sku="tea", count=2))
        await order.place()
        await cluster.pass_time(timedelta(minutes=1))
        receipt = await cluster.grain(orders.Payment, "1001").get_receipt()

        await order.call_off()
        with pytest.raises(GrainError, match="cannot ship"):
            await order.ship()
        await cluster.pass_time(timedelta(minutes=1))

        assert receipt
        assert not await cluster.grain(orders.Payment, "1001").get_receipt()


@pytest.mark.thorough
@pytest.mark.timeout(600)  # Go compiles gRPC when it is there for the first time
async def test_go_client_places_and_watches_order(run: Callable[..., Any]):
    async def said(*arguments: str) -> str:
        output, _ = await (await run(*arguments)).communicate()
        return output.decode().strip()

    assert await said("place", "1001") == (
        "FailedPrecondition: there is nothing in the order failed_precondition map[]"
    )
    assert await said("add", "1001", "tea", "2") == "OPEN map[tea:2]"
    assert await said("add", "1001", "tea", "1") == "OPEN map[tea:3]"
    assert await said("add", "1002", "pot", "1") == "OPEN map[pot:1]"
    watching = await run("watch", "1001")
    assert await watching.stdout.readline() == b"OPEN map[tea:3]\n"
    assert await said("place", "1001") == "PLACED map[tea:3]"
    assert await watching.stdout.readline() == b"PLACED map[tea:3]\n"
    assert await said("add", "1001", "tea", "1") == (
        "FailedPrecondition: cannot add to an order that is PLACED failed_precondition map[status:PLACED]"
    )
    assert await said("ship", "1001") == "SHIPPED map[tea:3]"

    rest, _ = await watching.communicate()

    assert (rest, watching.returncode) == (b"SHIPPED map[tea:3]\n", 0)
