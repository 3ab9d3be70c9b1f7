"""What is specific to the grpcio transport. The conformance suite and the link tests cover the rest."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trustme

from dbgrains import RemoteConfig
from dbgrains.errors import ConnectionLostError, UnreachableError
from dbgrains.remote.transport import Connection
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.remote.transport.grpcio import transport as grpcio_transport
from dbgrains.remote.transport.grpcio.peer_certificate import fetch_certificate
from dbgrains.remote.transport.grpcio.transport import GrpcTransport
from tests.support.certificates import tls, write
from tests.support.peers import Peers

pytestmark = pytest.mark.slow

EMPTY_HTTP2_SETTINGS = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
async def test_transports_interoperate_up_to_size_limit(tmp_path: Path, secure: bool):
    settings = {"tls": tls(tmp_path, trustme.CA()) if secure else None, "message_bytes_max": 20_000_000}
    large = b"x" * 18_000_000  # above gRPC's default limit, and above the smallest frame limit
    async with AsyncExitStack() as stack:
        peers = Peers(stack, None)
        a = await peers.start("a", transport="grpcio", **settings)
        b = await peers.start("b", transport="native", **settings)

        assert await a.ask(b.echo(), large, timeout=None).answer() == large
        assert await b.ask(a.echo(), large, timeout=None).answer() == large


async def test_server_cannot_borrow_certificate_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Both certificates are valid for the address. The first handshake reaches the member, the second an impostor."""
    authority = trustme.CA()
    member, impostor = tls(tmp_path, authority, "member"), tls(tmp_path, authority, "impostor")
    write(member, authority, "127.0.0.1", "member.shop")
    accepted: list[Connection] = []

    async def accept(connection: Connection) -> None:
        accepted.append(connection)

    async with AsyncExitStack() as stack:
        addresses = []
        for config in (member, impostor):
            transport = GrpcTransport(RemoteConfig(tls=config))
            listener = await transport.serve("127.0.0.1", 0, accept)
            stack.push_async_callback(transport.close)
            stack.push_async_callback(listener.stop)
            addresses.append(f"127.0.0.1:{listener.port}")
        monkeypatch.setattr(grpcio_transport, "fetch_certificate", lambda _, *a: fetch_certificate(addresses[0], *a))
        client = GrpcTransport(RemoteConfig(tls=member, connect_timeout_s=10))
        stack.push_async_callback(client.close)

        with pytest.raises(UnreachableError, match=r"(?i)handshake|certificate"):
            await client.connect(addresses[1])
    assert not accepted


async def test_keepalive_drops_silent_peer():
    async def greet_and_go_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(EMPTY_HTTP2_SETTINGS)
        try:
            await reader.read()
        finally:
            writer.close()

    client = GrpcTransport(RemoteConfig(keepalive_interval_s=0.2, keepalive_timeout_s=0.2))
    async with await asyncio.start_server(greet_and_go_silent, "127.0.0.1", 0) as server:
        connection = AwaitableConnection(await client.connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"))

        with pytest.raises(ConnectionLostError, match=r"(?i)ping|keepalive"):
            await asyncio.wait_for(connection.receive(), 10)
        await client.close()
