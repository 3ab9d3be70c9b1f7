"""Redis gets a certificate from a new CA, and closes its connections. A proxy adds TLS, which the test server lacks."""

import asyncio
import ssl
import sys
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import structlog
import trustme

from dbgrains import RedisReminderStore, StorageConfigError
from dbgrains.testing.redis_server import EmbeddedRedis

tls, clients = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), []


def renew_ca():
    authority = trustme.CA()
    authority.cert_pem.write_to_path(trusted, append=True)
    authority.issue_cert("127.0.0.1").configure_cert(tls)


async def copy(reader, writer):
    with closing(writer), suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)


async def forward(reader, writer):
    clients.append(writer)
    replies, requests = await asyncio.open_connection("127.0.0.1", redis.port)
    await asyncio.gather(copy(reader, requests), copy(replies, writer))


async def reconnect(store):
    while clients:
        client = clients.pop()
        client.close()
        await client.wait_closed()
    try:
        await store.used([0])
    except StorageConfigError:
        return "rejected"
    return "reconnected"


async def main():
    renew_ca()
    async with await asyncio.start_server(forward, "127.0.0.1", 0, ssl=tls) as proxy:
        port = proxy.sockets[0].getsockname()[1]
        store = RedisReminderStore(f"rediss://127.0.0.1:{port}?ssl_ca_certs={trusted}", timeout_s=20)
        await store.start("shop")
        print("same CA:", await reconnect(store))
        renew_ca()
        print("renewed CA:", await reconnect(store))
        await store.stop()


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with TemporaryDirectory() as directory, EmbeddedRedis() as redis:
    trusted = Path(directory, "ca.pem")
    asyncio.run(main())
