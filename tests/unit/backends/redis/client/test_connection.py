"""The connections to Redis."""

import asyncio
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from redis import VERSION
from redis.asyncio.connection import Connection
from redis.exceptions import DataError, TimeoutError

from dbgrains.backends.redis.client.command_queue import Command, CommandQueue
from dbgrains.backends.redis.client.connection import connection_to, silence_s
from dbgrains.backends.redis.client.url import RedisTarget

pytestmark = pytest.mark.slow


def connection() -> Connection:
    made = connection_to(RedisTarget.parse("redis://localhost"), 1.0).connection_pool.make_connection()
    assert isinstance(made, Connection)
    return made


@pytest.mark.parametrize(
    "words",
    [
        ("EVALSHA", "0123", 1, "a key", "", "caf\u00e9", b"\x00\xff\r\n", -(2**62), 1.5),
        ("CONFIG GET", "maxmemory"),
        (b"PING",),
        pytest.param(
            ("SET", "key", bytearray(b"value")),
            marks=pytest.mark.skipif(VERSION < (6,), reason="redis-py 5.1 takes no bytearray"),
        ),
        ("SET", "key", memoryview(b"value")),
        ("SET", "key", "x" * 100_000),
        ("SET", "key", b"x" * 200_000, "EX", 5),
    ],
)
def test_packing_matches_redis_py(words: tuple[Any, ...]):
    ours = connection()

    assert b"".join(ours.pack_command(*words)) == b"".join(Connection.pack_command(ours, *words))


def test_invalid_argument_is_rejected_like_redis_py():
    with pytest.raises(DataError, match="NoneType"):
        connection().pack_command("SET", "key", None)


PART = b"x" * 50_000


@asynccontextmanager
async def slow_server(parts: int, *, of: int) -> AsyncIterator[CommandQueue]:
    """Yield a command queue to a server that sends `parts` out of `of` chunks of a GET reply, one every 0.1 s."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(10_000):
            if b"GET" not in data:
                writer.write(b"+OK\r\n" * data.count(b"*"))  # redis-py's handshake commands
                continue
            writer.write(b"$%d\r\n" % (of * len(PART)))
            for _ in range(parts):
                await asyncio.sleep(0.1)
                writer.write(PART)
            writer.write(b"\r\n" if parts == of else b"")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        target = RedisTarget.parse("redis://127.0.0.1:{1}".format(*server.sockets[0].getsockname()))
        queue = CommandQueue("test", lambda: connection_to(target, 1.0), str, connections=1, timeout_s=0.3)
        queue.start()
        yield queue
        await queue.stop()


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="only Linux tells when data came last")
async def test_large_reply_is_awaited_while_it_arrives():
    async with slow_server(6, of=6) as queue:
        assert await queue.send(Command(("GET", "pictures"))) == 6 * PART


async def test_stalled_reply_times_out():
    async with slow_server(2, of=6) as queue:
        with pytest.raises(TimeoutError):
            await queue.send(Command(("GET", "pictures")))


async def test_silence_is_unknown_during_first_connect(monkeypatch):
    is_dialing = asyncio.Event()

    async def never_connects(*_, **__):
        is_dialing.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("dbgrains.backends.redis.client.connection.open_socket", never_connects)
    async with connection_to(RedisTarget.parse("redis://127.0.0.1:1"), 10) as client:
        asking = asyncio.ensure_future(client.ping())
        await is_dialing.wait()
        try:
            assert silence_s(client) == math.inf
        finally:
            asking.cancel()
            await asyncio.wait([asking])
