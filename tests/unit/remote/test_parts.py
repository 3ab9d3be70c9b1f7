"""Addresses, the block list, the health service and the in-memory network."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from dbgrains.actor.pid import PID
from dbgrains.actor.system import ActorSystem
from dbgrains.backends.memory.transport import MemoryNetwork
from dbgrains.config import RemoteConfig
from dbgrains.errors import ConfigError, UnreachableError
from dbgrains.remote.handshake import BLOCKED_MAX, BlockedMember, BlockList
from dbgrains.remote.remote import Remote
from dbgrains.remote.transport import Connection, addresses
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.remote.transport.health import NOT_SERVING, SERVICE_UNKNOWN, SERVING, Health
from tests.support.peers import Peers
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("address", "parts"),
    [("h:1", ("h", 1)), ("127.0.0.1:65535", ("127.0.0.1", 65535)), ("[::1]:80", ("::1", 80)), ("h:0", ("h", 0))],
)
def test_address_is_host_and_port(address: str, parts: tuple[str, int]):
    assert addresses.split(address) == parts
    assert addresses.join(*parts) == address


@pytest.mark.parametrize("address", ["", "h", "h:", ":1", "h:x", "h:70000", "h:-1", "h:1 ", "h:²", "::1:80"])
def test_invalid_address_is_rejected(address: str):
    with pytest.raises(ConfigError, match="address: got"):
        addresses.split(address)


@pytest.mark.parametrize("address", ["nonsense", "h:x", "::1:80", "h:70000"])
async def test_pid_with_invalid_address_is_unreachable(peers: Peers, address: str):
    a = await peers.start("a")

    with pytest.raises(UnreachableError, match="address"):
        await a.ask(PID(address, "x"), "q").answer()


@pytest.mark.parametrize(
    ("host", "loopback"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("[::1]", True), ("localhost", True),
     ("0.0.0.0", False), ("::", False), ("10.0.0.1", False), ("shop.example", False)],
)  # fmt: skip
def test_loopback_detection(host: str, loopback: bool):
    assert addresses.is_loopback(host) is loopback


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ({"port": -1}, "remote.port: got -1; expected 0 to 65535"),
        ({"port": "8090"}, "remote.port: got '8090'; expected 0 to 65535"),
        ({"port": 70_000}, "remote.port: got 70000; expected 0 to 65535"),
        ({"advertised_port": 70_000}, "remote.advertised_port: got 70000; expected 1 to 65535"),
        ({"advertised_port": 0}, "remote.advertised_port: got 0"),
        ({"host": ""}, "remote.host: got ''; expected a host name or an address"),
        ({"advertised_host": "a b"}, "remote.advertised_host: got 'a b'"),
        ({"advertised_host": "shop.example:8090"}, "without a port"),
        ({"frame_count_max": 20_000}, "remote.frame_count_max: got 20000; expected a whole number >= 1 and <= 16384"),
        ({"frame_wait_s": -1}, "remote.frame_wait_s: got -1; expected a number > 0"),
        ({"reconnect_min_s": 3.0}, "remote.reconnect_min_s: got 3; expected at most 1"),
    ],
)
def test_invalid_setting_is_rejected(setting: dict[str, Any], message: str):
    with pytest.raises(ConfigError, match=re.escape(message)):
        RemoteConfig(**setting)


@pytest.mark.parametrize("host", ["shop_1", "shop.example", "10.0.0.1", "::1", "[::1]", "fe80::1%eth0"])
def test_hostnames_and_ips_can_be_advertised(host: str):
    assert RemoteConfig(advertised_host=host).advertised_host == host


def test_block_list_dedupes_and_evicts_oldest():
    told: list[BlockedMember] = []
    blocked = BlockList(lambda: 5.0, told.append)

    blocked.block("a.1", "first")
    blocked.block("a.1", "second")
    blocked.block("", "nobody")

    assert "a.1" in blocked and "a.2" not in blocked
    assert blocked.blocked_members == (BlockedMember("a.1", "first", 5.0),) == tuple(told)
    assert blocked.reasons == {"a.1": "first"}
    blocked.clear("a.1")
    assert "a.1" not in blocked
    blocked.block("a.1", "again", by="m.1")
    assert blocked.blocked_members == (BlockedMember("a.1", "again", 5.0, "m.1"),)
    for number in range(BLOCKED_MAX):
        blocked.block(f"b.{number}", "many")
    assert "a.1" not in blocked
    assert len(blocked.blocked_members) == BLOCKED_MAX


async def test_health_notifies_on_change():
    health = Health()
    waiting = asyncio.create_task(health.wait_for_change("", NOT_SERVING))
    await asyncio.sleep(0)

    health.set_serving(False)
    await asyncio.sleep(0)
    assert not waiting.done()
    health.set_serving(True, "other")
    health.set_serving(True)

    assert await waiting == SERVING
    assert health.status("unknown") == SERVICE_UNKNOWN
    assert health.status("other") == SERVING


async def test_healing_delivers_delayed_data():
    network = MemoryNetwork()
    received: list[bytes | None] = []
    done = asyncio.Event()

    async def accept(connection: Connection) -> None:
        stream = AwaitableConnection(connection)
        while (frame := await stream.receive()) is not None:
            received.append(frame)
        done.set()

    listener = await network.transport("b").serve("127.0.0.1", 0, accept)
    connection = AwaitableConnection(await network.transport("a").connect(f"127.0.0.1:{listener.port}"))
    network.hold("a", "b")
    for frame in (b"1", b"2", b"3"):
        await connection.send(frame)
    for _ in range(20):
        await asyncio.sleep(0)
    held = list(received)

    network.heal("b", "a")
    await until(lambda: len(received) == 3)
    await connection.close()
    await done.wait()

    assert held == []
    assert received == [b"1", b"2", b"3"]
    await listener.stop()


async def test_partition_prevents_connections():
    network = MemoryNetwork()

    async def accept(connection: Connection) -> None:
        await AwaitableConnection(connection).receive()

    listener = await network.transport("b").serve("127.0.0.1", 0, accept)
    address = f"127.0.0.1:{listener.port}"
    network.cut("a", "b")

    with pytest.raises(UnreachableError, match="the network is cut"):
        await network.transport("a").connect(address)
    other = await network.transport("c").connect(address)
    network.heal("a", "b")
    again = await network.transport("a").connect(address)

    await other.close()
    await again.close()
    await listener.stop()


def test_constructor_needs_no_loop():
    system = ActorSystem("early")
    remote = Remote(system, RemoteConfig())

    async def run() -> None:
        async with system:
            await remote.start()

    asyncio.run(run())
