"""GrpcTransport: links over grpcio, selected by `RemoteConfig(transport="grpcio")`.

It has the wire format of the built-in transport, so one cluster can use both. Each stream gets its own channel. That
leaves reconnecting and backoff to the endpoints, and gives every new connection the current certificates.
"""

import asyncio
import traceback
from dataclasses import dataclass
from typing import Any, Final

import grpc
import grpc.aio as aio

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.config import RemoteConfig
from dbgrains.logs.logger import get_logger
from dbgrains.remote.transport import Accept, Connection, Listener
from dbgrains.remote.transport.certificates import CertificateFiles
from dbgrains.remote.transport.grpcio.connection import ClientConnection, ServerConnection
from dbgrains.remote.transport.grpcio.health_service import HealthService
from dbgrains.remote.transport.grpcio.listening import listen
from dbgrains.remote.transport.grpcio.peer_certificate import fetch_certificate
from dbgrains.remote.transport.grpcio.process import GRPC_PROCESS
from dbgrains.remote.transport.grpcio.tls_server import TlsServer
from dbgrains.remote.transport.health import Health
from dbgrains.remote.transport.link_service import METHOD, SERVICE, connect_in_time, largest_frame

_STREAMS_MAX: Final = 100
"""Concurrent streams per accepted connection. A member opens one."""

_INT_MAX: Final = 2**31 - 1
"""Largest value of a gRPC option, which is a C integer."""

_TLS_HINT: Final = "; if members have TLS, this process needs it too (RemoteConfig.tls)"

log = get_logger(__name__)


class GrpcTransport:
    """Connections over `grpc.aio`. An instance belongs to one event loop."""

    def __init__(self, config: RemoteConfig, health: Health | None = None) -> None:
        """Raises ConfigError if the certificates are unusable. `health` is served on the same port as the streams."""
        self._config = config
        self._health = health or Health()
        self._files = CertificateFiles(config.tls) if config.tls is not None else None
        self._open: set[ClientConnection] = set()

    async def serve(self, host: str, port: int, accept: Accept) -> Listener:
        GRPC_PROCESS.enter(self)
        links = _LinkService(accept)
        handlers = [links.handler(), HealthService(self._health).handler()]

        def new_server(shared: bool) -> aio.Server:
            return aio.server(handlers=handlers, options=_server_options(self._config, shared=shared))

        server, bound = await listen(host, port, self._files, new_server)
        return _Listener(server, bound, links.running)

    async def connect(self, address: str) -> Connection:
        GRPC_PROCESS.enter(self)
        return await connect_in_time(self._connect, address, self._config)

    async def close(self) -> None:
        await asyncio.gather(*(connection.abort() for connection in list(self._open)))
        GRPC_PROCESS.leave(self)

    async def _connect(self, address: str) -> Connection:
        connection = await self._dial(address)
        try:
            await connection.wait_until_open(_TLS_HINT if self._files is None else "")
        except BaseException as error:
            await connection.abort()
            # gRPC keeps reconnecting while anything refers to the call, even a traceback that awaits collection.
            del connection
            _clear_frames(error)
            raise
        return connection

    async def _dial(self, address: str) -> ClientConnection:
        target = f"dns:///{address}"  # without a scheme, gRPC would read the host `unix` as one
        options = _channel_options(self._config)
        if self._files is None:
            return ClientConnection(aio.insecure_channel(target, options), address, (), self._open)
        peer = await fetch_certificate(address, self._files, self._config.connect_timeout_s)
        own = self._files.current()
        credentials = grpc.ssl_channel_credentials(peer.pem, own.key, own.certificate)
        return ClientConnection(aio.secure_channel(target, credentials, options), address, peer.names, self._open)


class _LinkService:
    """Runs `accept` for each incoming stream."""

    def __init__(self, accept: Accept) -> None:
        self._accept = accept
        self.running = TaskSet(log, "connection failed")

    def handler(self) -> "grpc.GenericRpcHandler[Any, Any]":
        return grpc.method_handlers_generic_handler(
            SERVICE, {METHOD: grpc.stream_stream_rpc_method_handler(self._open)}
        )

    async def _open(self, _: object, context: aio.ServicerContext[bytes, bytes]) -> None:
        # gRPC cancels this handler when the stream breaks, but `accept` must see a broken stream, not a cancellation.
        # So it runs in its own task. The handler must outlive that task: gRPC frees the context when the handler
        # returns, and any later use crashes the process.
        connection = ServerConnection(context)
        task = self.running.spawn(self._run(connection), "dbgrains-link")
        cancelled: asyncio.CancelledError | None = None
        while not task.done():
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError as error:
                cancelled = error
                connection.fail(f"the stream to {connection.peer} broke")
        if cancelled is not None:
            raise cancelled

    async def _run(self, connection: ServerConnection) -> None:
        try:
            await self._accept(connection)
        finally:
            await connection.close()


@dataclass(frozen=True)
class _Listener:
    server: aio.Server | TlsServer
    port: int
    running: TaskSet

    async def stop(self, grace_s: float = 0.0) -> None:
        await self.server.stop(grace_s or None)
        await self.running.idle()  # the server does not wait for the handlers that it cancelled


def _clear_frames(error: BaseException | None) -> None:
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def _milliseconds(seconds: float) -> int:
    return max(1, round(min(seconds * 1000, _INT_MAX)))


def _shared_options(config: RemoteConfig) -> list[tuple[str, int | str]]:
    # gRPC cannot tell a paused process from a dead host, so both get the longer timeout, that of a paused process.
    timeout_ms = _milliseconds(max(config.keepalive_timeout_s, config.standstill_s - config.keepalive_interval_s))
    frame_bytes = min(largest_frame(config), _INT_MAX)
    return [
        ("grpc.keepalive_time_ms", _milliseconds(config.keepalive_interval_s)),
        ("grpc.keepalive_timeout_ms", timeout_ms),
        ("grpc.http2.ping_timeout_ms", timeout_ms),  # its default of 60 s would override the keepalive timeout
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.max_receive_message_length", frame_bytes),
        ("grpc.max_send_message_length", frame_bytes),
        # No compression: older versions of gRPC decompress a message before they check its size.
        ("grpc.compression_enabled_algorithms_bitset", 1),
    ]


def _server_options(config: RemoteConfig, *, shared: bool) -> list[tuple[str, int | str]]:
    return [
        *_shared_options(config),
        ("grpc.so_reuseport", int(shared)),  # on by default, which lets two members bind one port
        ("grpc.http2.max_ping_strikes", 0),  # by default, a server disconnects peers that ping as often as members do
        ("grpc.max_concurrent_streams", _STREAMS_MAX),
        ("grpc.server_handshake_timeout_ms", _milliseconds(config.handshake_timeout_s)),
        ("grpc.max_connection_idle_ms", _milliseconds(config.idle_after_s)),
    ]


def _channel_options(config: RemoteConfig) -> list[tuple[str, int | str]]:
    options = [
        *_shared_options(config),
        ("grpc.use_local_subchannel_pool", 1),  # one TCP connection per channel
        ("grpc.enable_retries", 0),
        ("grpc.enable_http_proxy", 0),  # members connect directly, even if `https_proxy` is set
        ("grpc.service_config_disable_resolution", 1),  # no DNS query for TXT records
    ]
    if config.tls is not None and config.tls.server_name is not None:
        options.append(("grpc.ssl_target_name_override", config.tls.server_name))
    return options
