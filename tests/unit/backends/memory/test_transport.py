"""Faults of the in-memory network."""

import asyncio

import pytest

from dbgrains.backends.memory.transport import MemoryNetwork
from dbgrains.errors import UnreachableError
from dbgrains.remote.transport import Connection
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from tests.support.waiting import until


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
