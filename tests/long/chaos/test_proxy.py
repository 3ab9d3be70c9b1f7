"""The proxy injects only faults that a real network can cause."""

import asyncio

import pytest
from redis.asyncio import Redis

from tests.long.chaos.proxy import Proxy, Way
from tests.support.redis_deployments import SentinelServers


async def test_connection_survives_cut_intact():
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


async def test_sentinel_client_reaches_primary():
    async with SentinelServers(sentinels=1) as servers:
        sentinel, primary = servers.sentinels[0], servers.primary()
        async with Proxy(sentinel.port, primary.port) as proxy, Redis.from_url(proxy.url(sentinel.url)) as client:
            _, port = await client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", servers.name)

            assert proxy.url(f":{primary.port}") == f":{int(port)}"
