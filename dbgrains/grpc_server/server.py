"""`GrpcServer`, the cluster extension that accepts gRPC calls from outside the cluster."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final

import grpc
import grpc.aio as aio
from grpc_reflection.v1alpha import reflection, reflection_pb2

from dbgrains.cluster.cluster import Cluster
from dbgrains.concurrency.tasks import cancel_and_wait, new_task
from dbgrains.config import GrpcServerConfig, check_function, check_list, check_settings
from dbgrains.core.cluster.extensions import EXTENSION_SHARE
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ConfigError
from dbgrains.grpc_server.calls import Authenticate, Calls
from dbgrains.grpc_server.service import ServedService, descriptions, services_of
from dbgrains.logs.logger import get_logger
from dbgrains.remote.transport.addresses import is_open, join
from dbgrains.remote.transport.certificates import CertificateFiles
from dbgrains.remote.transport.grpcio.health_service import HealthService
from dbgrains.remote.transport.grpcio.listening import listen
from dbgrains.remote.transport.grpcio.process import GRPC_PROCESS
from dbgrains.remote.transport.grpcio.tls_server import TlsServer
from dbgrains.remote.transport.health import SERVING, Health

GRACE_SHARE: Final = 0.7
"""Fraction of the stop timeout during which running calls may finish normally."""

STOP_SHARE: Final = 0.9
"""Fraction of the stop timeout after which the server stops. Aborted calls send their status before then."""

PING_INTERVAL_MIN_MS: Final = 10_000
"""Shortest keepalive interval accepted from clients, which is also the shortest that gRPC clients allow.

By default, a server disconnects clients that ping more often than every five minutes.
"""

PING_INTERVAL_MS: Final = 60_000
"""Keepalive interval for idle connections, so that the calls of a dead client are cancelled."""

NAMES: Final = ("grpc.reflection.v1.ServerReflection", reflection.SERVICE_NAME)
"""Both names of the reflection service, with the same messages. New tools request v1, and old tools only v1alpha."""

log = get_logger(__name__)


class GrpcServer:
    """A cluster extension that serves .proto grains as ordinary gRPC services. Only the listed services are exposed.

    `services` are the implementing classes, as in `kinds=`. In a process that does not host the grains, pass the
    generated actor classes, such as `OrdersActor`.

    A client names the grain in the metadata `grain-identity`, in ASCII, or `grain-identity-bin`, in UTF-8.
    `traceparent`, `tracestate` and `baggage` continue its trace. Cancelling a stream closes its generator. An error
    suggests a backoff in `google.rpc.RetryInfo`.

    With `TlsConfig(require_peer_certificate=False)`, clients need no certificate. Processes on one host need separate
    ports.

    By default, an `AccessPolicy` identifies callers by the names in their certificates. For tokens or other schemes,
    pass `authenticate`: it takes the call's metadata, returns the caller's names, and may be async. To reject a caller,
    it returns None or raises `GrainError(..., code="unauthenticated")`. For an anonymous caller, it returns `()`.
    `interceptors` are passed to `grpc.aio.server`; they see requests and responses as bytes, and do not see stream
    items. Compressed requests are rejected.

    When TLS files are renewed, a second server briefly shares the port through `SO_REUSEPORT`. Do not run another
    application with that option on the same port.

    The server listens once the cluster has joined. At shutdown, `grpc.health.v1.Health` reports `NOT_SERVING`, new
    calls are rejected, and running calls get a sixth of `shutdown_timeout_s` to finish.
    """

    def __init__(
        self,
        services: Iterable[type],
        config: GrpcServerConfig | None = None,
        *,
        authenticate: Authenticate | None = None,
        interceptors: Sequence[object] = (),
    ) -> None:
        self.config = (
            GrpcServerConfig() if config is None else check_settings("GrpcServer: config", config, GrpcServerConfig)
        )
        if is_open("grpc_server", self.config, risk="call the grains"):
            log.warning("grpc server is open without TLS", host=self.config.host, port=self.config.port)
        self._services = services_of(services)
        if authenticate is not None:
            check_function("GrpcServer: authenticate", authenticate, "the metadata of a call and returns names")
        self._authenticate = authenticate
        self._interceptors = tuple(check_list("GrpcServer: interceptors", interceptors, "MyInterceptor()"))
        self._health = Health()
        self._calls: Calls | None = None
        self._server: aio.Server | TlsServer | None = None
        self._port = 0
        self._time_to_stop_s = 0.0
        self._watching: asyncio.Task[None] | None = None

    @property
    def port(self) -> int:
        """The bound port, or 0 before the server has started."""
        return self._port

    @property
    def running(self) -> int:
        return 0 if self._calls is None else self._calls.running

    def attach(self, cluster: Cluster) -> tuple[()]:
        """Register the services with the cluster. Called when the cluster is created."""
        for service in self._services:
            if internals(cluster).use_contract(service.contract):
                raise ConfigError(
                    f"GrpcServer: kind {service.contract.kind!r} of service {service.name} is that of another class in "
                    "this process as well; give one of them another kind"
                )
        return ()

    async def start(self, cluster: Cluster) -> None:
        """Start listening. Raises ConfigError if the port cannot be bound."""
        config = self.config
        self._time_to_stop_s = cluster.config.shutdown_timeout_s * EXTENSION_SHARE
        calls = self._calls = Calls(cluster, config.calls_max, self._authenticate)
        handlers = [*map(calls.handler, self._services), HealthService(self._health).handler()]
        if config.reflection:
            handlers += reflection_handlers(self._services)

        def new_server(shared: bool) -> aio.Server:
            server = aio.server(interceptors=self._interceptors, options=_options(config, shared=shared))
            server.add_generic_rpc_handlers(handlers)
            return server

        files = None if config.tls is None else CertificateFiles(config.tls)
        GRPC_PROCESS.enter(self)
        self._server, self._port = await listen(config.host, config.port, files, new_server)
        self._watching = new_task(self._mirror_health(cluster.health), name="dbgrains-grpc-server-health")
        log.info(
            "grpc server started", cluster=cluster.name, address=join(config.host, self._port),
            services=[service.name for service in self._services], tls=config.tls is not None,
        )  # fmt: skip

    async def stop(self) -> None:
        """Reject new calls and wait for running calls. Calls that exceed the grace period fail with ABORTED."""
        await cancel_and_wait(self._watching)
        self._health.close()
        if self._server is not None and self._calls is not None:
            ending = asyncio.get_running_loop().call_later(self._time_to_stop_s * GRACE_SHARE, self._calls.end)
            await self._server.stop(self._time_to_stop_s * STOP_SHARE)
            ending.cancel()
            self._server = None
        GRPC_PROCESS.leave(self)

    async def _mirror_health(self, cluster: Health) -> None:
        """Mirror the cluster's health status to each service."""
        status = cluster.status()
        while True:
            for name in ("", *(service.name for service in self._services)):
                self._health.set_serving(status == SERVING, name)
            status = await cluster.wait_for_change("", status)

    def __repr__(self) -> str:
        return f"GrpcServer([{', '.join(service.name for service in self._services)}], port={self._port})"


def _options(config: GrpcServerConfig, *, shared: bool) -> list[tuple[str, int]]:
    return [
        ("grpc.so_reuseport", int(shared)),  # on by default, which hides port conflicts
        ("grpc.max_receive_message_length", config.message_bytes_max),
        # Extra calls on a connection queue in the client, so that one connection cannot take every slot.
        ("grpc.max_concurrent_streams", config.calls_max - config.calls_max // 10),
        ("grpc.max_connection_age_ms", round(config.connection_age_s * 1000)),
        ("grpc.keepalive_time_ms", PING_INTERVAL_MS),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", PING_INTERVAL_MIN_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        # Reject compressed requests: older gRPC versions decompress a message before they check its size.
        ("grpc.compression_enabled_algorithms_bitset", 1),
    ]


def reflection_handlers(services: Iterable[ServedService]) -> "list[grpc.GenericRpcHandler[Any, Any]]":
    """Return reflection handlers that expose only these services, not others loaded in the process."""
    services = tuple(services)
    pool = descriptions([*(service.file for service in services), reflection_pb2.DESCRIPTOR])
    servicer = reflection.aio.ReflectionServicer(  # type: ignore[attr-defined]  # assigned in a branch
        [*(service.name for service in services), reflection.SERVICE_NAME], pool=pool
    )
    method = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    return [grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": method}) for name in NAMES]
