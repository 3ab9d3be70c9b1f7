"""The transport suite on the built-in transport, on grpcio, between the two, and on the in-memory network.

Programs that don't use uvloop have asyncio's own loop, whose sockets are set up differently.
"""

import socket
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any

import psutil
import pytest
import trustme

from dbgrains.backends.memory.transport import MemoryNetwork
from dbgrains.config import RemoteConfig, TlsConfig
from dbgrains.remote.transport import Connection, Transport
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.remote.transport.grpcio.transport import GrpcTransport
from dbgrains.remote.transport.http2.transport import Http2Transport
from tests.conformance.support.transport_suite import TransportConformance, Wire
from tests.support.certificates import tls, write


class TestMemoryTransport(TransportConformance):
    @pytest.fixture
    def create_transport(self) -> Callable[[], Transport]:
        return MemoryNetwork().transport


class TestHttp2Transport(TransportConformance):
    classes: tuple[type[Any], type[Any]] = (Http2Transport, Http2Transport)
    """The transport that connects, and the one that serves."""

    @pytest.fixture
    def tls_config(self) -> TlsConfig | None:
        return None

    @pytest.fixture
    def create_transport(self, tls_config: TlsConfig | None) -> Callable[[], Transport]:
        turns = cycle(self.classes)
        return lambda: next(turns)(RemoteConfig(tls=tls_config))

    async def test_both_ends_disable_nagles_algorithm(self, wire: Wire):
        """It would delay a small frame until the previous one is acknowledged, which takes about 40 ms."""
        await wire.pair()

        no_delay = []
        for end in psutil.Process().net_connections("tcp"):
            if end.raddr and wire.port in (end.laddr.port, end.raddr.port):
                with socket.fromfd(end.fd, end.family, end.type) as duplicate:
                    no_delay.append(bool(duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)))

        assert no_delay == [True, True]


class TestHttp2TransportOnAsynciosLoop(TestHttp2Transport):
    on_asyncios_loop = True


class TestHttp2TransportToGrpcio(TestHttp2Transport):
    classes = (Http2Transport, GrpcTransport)


class TestGrpcioToHttp2Transport(TestHttp2Transport):
    classes = (GrpcTransport, Http2Transport)


class TestGrpcTransport(TestHttp2Transport):
    classes = (GrpcTransport, GrpcTransport)


class TestHttp2TransportWithMutualTls(TestHttp2Transport):
    @pytest.fixture
    def tls_config(self, tmp_path: Path) -> TlsConfig:
        authority = trustme.CA()
        config = tls(tmp_path, authority)
        write(config, authority, "127.0.0.1", "one.member.shop")
        return config

    async def test_both_sides_see_peer_certificate_names(self, wire: Wire):
        names: list[tuple[str, ...]] = []

        async def accept(connection: Connection) -> None:
            names.append(connection.peer_names)
            await AwaitableConnection(connection).receive()

        near = AwaitableConnection(await wire.here.connect(await wire.serve(accept)))
        names.append(near.peer_names)
        await near.send(b"hello")
        assert await near.receive() is None
        await near.close()

        assert [set(known) for known in names] == [{"127.0.0.1", "one.member.shop"}] * 2


@pytest.mark.thorough
class TestHttp2TransportWithMutualTlsOnAsynciosLoop(TestHttp2TransportWithMutualTls):
    on_asyncios_loop = True


@pytest.mark.thorough
class TestHttp2TransportToGrpcioWithMutualTls(TestHttp2TransportWithMutualTls):
    classes = (Http2Transport, GrpcTransport)


@pytest.mark.thorough
class TestGrpcioToHttp2TransportWithMutualTls(TestHttp2TransportWithMutualTls):
    classes = (GrpcTransport, Http2Transport)


class TestGrpcTransportWithMutualTls(TestHttp2TransportWithMutualTls):
    classes = (GrpcTransport, GrpcTransport)
