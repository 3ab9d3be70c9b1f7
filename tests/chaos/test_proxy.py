"""The proxy does to connections only what a network can do."""

from __future__ import annotations

import asyncio

import pytest

from tests.chaos.proxy import Proxy, Way


async def test_a_connection_that_outlasts_a_cut_misses_no_byte():
    accepted = asyncio.Queue()
    server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0)
    async with server, Proxy(server.sockets[0].getsockname()[1]) as proxy:
        _, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        reader, other_writer = await accepted.get()

        proxy.set(Way.CUT)
        writer.write(b"during ")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await reader.read(1)
        proxy.set(Way.OPEN)
        writer.write(b"after")
        writer.close()

        assert await reader.read() == b"during after"
        other_writer.close()
