"""Connections of redis-py that never wait for the worker threads of asyncio, where names would be looked up."""

from __future__ import annotations

import math
import socket
import struct
from collections.abc import Mapping
from contextlib import suppress
from inspect import signature
from typing import Any, Final

from redis.asyncio import Redis
from redis.asyncio.connection import Connection, SSLConnection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.connection import PythonRespSerializer

from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.remote.transport.certificates import STRICT
from dbgrains.remote.transport.dialing import open_socket

_LARGE: Final = 100_000
"""Bytes from which on an argument is sent as it is."""

_TCP_INFO: Final = getattr(socket, "TCP_INFO", None)
"""Only Linux has it."""

_LAST_DATA_AT: Final = 52
"""Offset in `struct tcp_info` of the milliseconds since data was last received."""

_LENIENT: Final[Mapping[str, Any]] = {
    name: [STRICT] for name in signature(SSLConnection).parameters if name == "ssl_exclude_verify_flags"
}
"""Option for TLS as `remote.certificates.trusting` has it. Older releases of redis-py don't know it."""


def connection_to(target: RedisTarget, timeout_s: float) -> Redis:
    """A redis-py client with one connection, which repeats no command by itself.

    The caller limits the time of each exchange. Limits of redis-py for each command and reply would cost more than the
    rest of its work, and would throw answers away that have arrived (see `util/reading_timeout`).
    """
    client = Redis(
        **target.options(),
        **(_LENIENT if target.tls is not None else {}),
        max_connections=1,
        protocol=2,  # no push messages, hence no maintenance notifications
        retry=Retry(NoBackoff(), 0),
        socket_timeout=None,
        socket_connect_timeout=timeout_s,
        socket_keepalive=True,
    )
    pool = client.connection_pool
    pool.connection_class = _DIALED.get(pool.connection_class, pool.connection_class)
    return client


def silence_s(client: Redis) -> float:
    """The time since the server has last sent something to a client that waits for an answer; infinite if unknown."""
    for connection in getattr(getattr(client, "connection_pool", None), "_in_use_connections", ()):
        if _TCP_INFO is not None and isinstance(connection, _DialedConnection) and connection._socket is not None:
            with suppress(OSError, struct.error):  # a unix socket, or one that is closed
                info = connection._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _LAST_DATA_AT + 4)
                return float(struct.unpack_from("=I", info, _LAST_DATA_AT)[0] / 1000)
    return math.inf


class _DialedConnection(Connection):
    """A connection that opens the socket itself and hands it to redis-py.

    redis-py would look the name up in asyncio's default executor, which the application may keep busy. It has no public
    way to take a socket: it opens a connection with the arguments that `_connection_arguments` returns.

    Commands are packed in Python also where hiredis is installed, which reads the replies then. It would copy each
    argument twice, and that may take half a second for 30 MB.
    """

    _socket: socket.socket | None = None
    """None until the first connection is made."""

    def pack_command(self, *args: Any) -> list[bytes]:
        return PythonRespSerializer(_LARGE, self.encoder.encode).pack(*args)  # type: ignore[no-any-return, no-untyped-call]

    async def _connect(self) -> None:
        assert self.socket_connect_timeout is not None  # `connection_to` sets it
        self._socket = await open_socket(self.host, int(self.port), timeout_s=self.socket_connect_timeout)
        try:
            await super()._connect()  # type: ignore[no-untyped-call]
        except BaseException:
            self._socket.close()
            raise

    def _connection_arguments(self) -> Mapping[str, Any]:
        arguments = dict(super()._connection_arguments())
        host = arguments.pop("host")
        del arguments["port"]
        if "ssl" in arguments:
            arguments["server_hostname"] = host
            if not _LENIENT:  # then no other connection has these settings
                arguments["ssl"].verify_flags &= ~STRICT
        return arguments | {"sock": self._socket}


class _DialedTlsConnection(_DialedConnection, SSLConnection):
    """A `_DialedConnection` with TLS. The certificate is compared with the name that was looked up."""


_DIALED: Final[Mapping[type, type]] = {Connection: _DialedConnection, SSLConnection: _DialedTlsConnection}
