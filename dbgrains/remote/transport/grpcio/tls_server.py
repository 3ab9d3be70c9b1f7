"""Renews the certificates of a grpcio port by running one server per set of certificates.

gRPC can fetch certificates at each handshake (`grpc.dynamic_ssl_server_credentials`), but it frees the old ones while
other handshakes still use them, which crashes the process. So a server keeps the certificates that it started with.
When the files change, a new server listens on the same port and gets all new connections. The old server stops
listening a little later, so that peers that have just connected can still open a stream. Its streams continue until
they end.

Sharing the port needs SO_REUSEPORT. That would also admit any other process of the same user, and spread connections
over all listeners. `reserved` prevents both: it keeps other processes out, and directs new connections to the newest
server.
"""

import asyncio
import socket
import struct
from array import array
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import grpc.aio as aio

from dbgrains.concurrency.tasks import TaskSet, cancel_and_wait, new_task
from dbgrains.logs.logger import get_logger
from dbgrains.remote.transport.certificates import POLL_INTERVAL_S, CertificateFiles, Certificates

OVERLAP_S: Final = 2.0
"""Duration of the overlap in which the old and the new server both listen."""

STOPPING_S: Final = 0.5
"""Time for a server to stop listening. gRPC does not report that, and at most two may listen (see `_NEWEST`)."""

RETRY_PAUSE_S: Final = 30.0

UNTIL_THEY_END_S: Final = 10 * 365 * 86_400.0
"""The grace period for an old server's streams: practically unlimited. With None, gRPC would abort them."""

SO_ATTACH_REUSEPORT_CBPF: Final = 51
"""Socket option of Linux: a BPF program chooses the server for each connection. Python has no name for it."""

_RETURN_1 = array("B", struct.pack("HBBI", 0x06, 0, 0, 1))
_NEWEST = struct.pack("HL", 1, _RETURN_1.buffer_info()[0])
"""A BPF program that chooses the second of two servers. A server that listens alone gets all connections, whatever the
program returns, and becomes the first when another one joins it."""

log = get_logger(__name__)

type Start = Callable[[Certificates, int], Awaitable[aio.Server]]
"""Starts a server with the given certificates on the shared port."""


class TlsServer:
    """The servers that listen on one port, each with its certificates."""

    def __init__(self, files: CertificateFiles, start: Start) -> None:
        self._files = files
        self._start = start
        self._servers: list[aio.Server] = []
        """The servers, oldest first. All but the last only serve streams that are still open."""
        self._replaced = TaskSet(log, "replaced server failed to stop")
        self._renewing: asyncio.Task[None] | None = None

    async def listen(self, port: int) -> None:
        """Start to listen. Raises ConfigError if the port can't be bound."""
        used = self._files.current()
        self._servers.append(await self._start(used, port))
        self._renewing = new_task(self._renew(used, port), name="dbgrains-certificates")

    async def stop(self, grace_s: float | None) -> None:
        """Stop listening, and abort the streams that are still open after `grace_s`."""
        await cancel_and_wait(self._renewing)
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers))
        await self._replaced.idle()

    async def _renew(self, used: Certificates, port: int) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            newest = self._files.current()
            if newest == used:
                continue
            try:
                self._servers.append(await self._start(newest, port))
            except Exception as error:  # noqa: BLE001  whatever the error is, the server keeps the old certificates
                log.warning(
                    "cannot listen with the new certificates, keeping the old ones", port=port, reason=str(error),
                    again_in_s=RETRY_PAUSE_S,
                )  # fmt: skip
                await asyncio.sleep(RETRY_PAUSE_S)
                continue
            used = newest
            await asyncio.sleep(OVERLAP_S)
            self._replaced.spawn(self._end(self._servers[-2]), "dbgrains-replaced-server")
            await asyncio.sleep(STOPPING_S)

    async def _end(self, server: aio.Server) -> None:
        await server.stop(UNTIL_THEY_END_S)
        self._servers.remove(server)


@contextmanager
def reserved(family: socket.AddressFamily, host: str, port: int) -> Iterator[int]:
    """Reserve a port for the first server, which must be listening when the context exits. Yields the port; 0 picks a
    free one. Raises OSError if another process has it.

    New certificates need a second server on the same port, so the servers use SO_REUSEPORT. With that option a bind
    succeeds even if another process is listening. So a placeholder socket first binds without it.
    """
    if family == socket.AF_INET and socket.has_dualstack_ipv6():  # as gRPC does; or the kernel sees two ports
        family, host = socket.AF_INET6, "::" if host == "0.0.0.0" else f"::ffff:{host}"
    with socket.socket(family, socket.SOCK_STREAM) as placeholder:
        if family == socket.AF_INET6:
            placeholder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        placeholder.bind((host, port))
        placeholder.listen(1)  # if two processes start concurrently, the kernel rejects one here
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)  # admits our server, which asks for the same
        yield placeholder.getsockname()[1]
        # Make Linux give new connections to the newer of two servers. The filter belongs to all sockets that share the
        # port, so it outlives the placeholder. Other systems reject it, and spread connections over both servers.
        with suppress(OSError):
            placeholder.setsockopt(socket.SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, _NEWEST)
