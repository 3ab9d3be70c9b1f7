"""Starts a grpcio server on a port, in plain text or with renewable TLS certificates."""

import asyncio
from collections.abc import Callable

import grpc
import grpc.aio as aio

from dbgrains.errors import ConfigError
from dbgrains.remote.transport.addresses import join
from dbgrains.remote.transport.binding import bind, cannot_bind
from dbgrains.remote.transport.certificates import CertificateFiles, Certificates
from dbgrains.remote.transport.grpcio.tls_server import TlsServer, reserved
from dbgrains.remote.transport.peer_names import uniform

type NewServer = Callable[[bool], aio.Server]
"""Creates a server with its handlers, without starting it. The argument is True if the server shares its port with
others in this process, and it must set `grpc.so_reuseport` accordingly.
"""


async def listen(
    host: str, port: int, files: CertificateFiles | None, new_server: NewServer
) -> tuple[aio.Server | TlsServer, int]:
    """Start a server, and return it with its port. Without `files` there is no TLS. Raises ConfigError if the port
    cannot be bound.
    """
    # gRPC reports no cause when binding fails, so try it here first.
    first, *others = await bind(host, port)
    family, address = first.family, first.getsockname()[0]
    for bound in (first, *others):
        bound.close()
    if files is None:
        return await _start(new_server(False), host, port)

    async def start(certificates: Certificates, port: int) -> aio.Server:
        credentials = grpc.ssl_server_credentials(
            [(certificates.key, certificates.certificate)],
            certificates.ca,
            files.config.require_peer_certificate,
        )
        return (await _start(new_server(True), host, port, credentials))[0]

    renewed = TlsServer(files, start)
    try:
        with reserved(family, address, port) as shared:
            await renewed.listen(shared)
    except OSError as error:
        raise cannot_bind(host, port, error) from error
    return renewed, shared


def names_of_peer(context: aio.ServicerContext[bytes, bytes]) -> tuple[str, ...]:
    """The names in the peer's certificate. Call this first: querying the context after the peer has disconnected
    crashes the process.
    """
    names = context.auth_context().get("x509_subject_alternative_name", ())
    return uniform(name.decode("utf-8", "replace") for name in names)


async def _start(
    server: aio.Server, host: str, port: int, credentials: grpc.ServerCredentials | None = None
) -> tuple[aio.Server, int]:
    address = join(host, port)
    try:
        if credentials is None:
            bound = server.add_insecure_port(address)
        else:
            bound = server.add_secure_port(address, credentials)
    except RuntimeError as error:
        raise ConfigError(f"cannot bind {address}: {error}") from None
    try:
        await server.start()
    except asyncio.CancelledError:
        await server.stop(None)  # the server runs already
        raise
    return server, bound
