"""redis-py connections that resolve hostnames without asyncio's default executor, which may be saturated."""

import math
import socket
import ssl
import struct
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from inspect import signature
from typing import Any, Final

from redis.asyncio import Redis
from redis.asyncio.connection import Connection, SSLConnection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.credentials import CredentialProvider

from dbgrains.backends.redis.client.packing import pack
from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.remote.transport.dialing import open_socket

_TCP_INFO: Final = getattr(socket, "TCP_INFO", None)
"""Only Linux has it."""

_LAST_DATA_AT: Final = 52
"""Offset in `struct tcp_info` of the milliseconds since data was last received."""

_NAME_MISMATCHES: Final = (62, 64)
"""OpenSSL's codes for a trusted certificate that lacks the expected host name, or IP address."""

_LENIENT: Final[Mapping[str, Any]] = {
    name: [ssl.VERIFY_X509_STRICT] for name in signature(SSLConnection).parameters if name == "ssl_exclude_verify_flags"
}
"""Relaxes certificate checks as `certificates.trusting` does. Empty if redis-py is too old for the option."""


def connection_to(target: RedisTarget, timeout_s: float) -> Redis:
    """Create a redis-py client with one connection and no retries.

    The caller enforces timeouts per exchange. redis-py's per-command timeouts would cost more than the rest of its
    work, and would discard replies that have already arrived (see `concurrency/reading_timeout`).
    """
    client = Redis(
        **target.options(),
        **(_LENIENT if target.tls is not None else {}),
        credential_provider=_CurrentCredentials(target),
        max_connections=1,
        protocol=2,  # no push messages, hence no maintenance notifications
        retry=Retry(NoBackoff(), 0),
        socket_timeout=None,
        socket_connect_timeout=timeout_s,
        socket_keepalive=True,
    )
    pool = client.connection_pool
    pool.connection_class = _DIALED.get(pool.connection_class, pool.connection_class)
    if target.tls is not None:
        pool.connection_kwargs["certificate_names"] = (target.host, *target.other_names)
    return client


def silence_s(client: Redis) -> float:
    """Return the time since the client's busy connection last received data, or infinity if unknown."""
    for connection in getattr(getattr(client, "connection_pool", None), "_in_use_connections", ()):
        if _TCP_INFO is not None and isinstance(connection, _DialedConnection) and connection._socket is not None:
            with suppress(OSError, struct.error):  # a unix socket, or one that is closed
                info = connection._socket.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _LAST_DATA_AT + 4)
                return float(struct.unpack_from("=I", info, _LAST_DATA_AT)[0] / 1000)
    return math.inf


class _CurrentCredentials(CredentialProvider):
    """Gets the password for each login. redis-py reconnects by itself, for example after the server's idle timeout."""

    def __init__(self, target: RedisTarget) -> None:
        self._target = target

    def get_credentials(self) -> tuple[str, ...]:  # type: ignore[override]
        """Return the arguments of AUTH. Without any, redis-py does not log in."""
        username, password = self._target.username, self._target.secret()
        if username:
            return username, password or ""
        return (password,) if password else ()

    async def get_credentials_async(self) -> tuple[str, ...]:  # type: ignore[override]
        """Newer versions of redis-py call this method, whose default logs a warning."""
        return self.get_credentials()


class _DialedConnection(Connection):
    """A connection that opens its own socket, to keep name resolution out of asyncio's default executor.

    redis-py has no public way to accept a socket, so this overrides `_connection_arguments`.

    Commands are packed in Python even if hiredis is installed. hiredis would copy each argument twice, which can take
    half a second for 30 MB. It still parses the replies.
    """

    _socket: socket.socket | None = None
    """None until the first connection is made."""

    def pack_command(self, *args: object) -> list[bytes]:
        return pack(args)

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
        del arguments["host"], arguments["port"]
        return arguments | {"sock": self._socket}


class _DialedTlsConnection(_DialedConnection, SSLConnection):
    """A `_DialedConnection` with TLS. The certificate must be valid for one of `certificate_names`.

    A handshake verifies only one name, so each is tried with a new connection.
    """

    def __init__(self, *, certificate_names: Sequence[str], **options: Any) -> None:
        super().__init__(**options)
        self._names = deque(certificate_names)
        """The first is in use. Reconnecting starts with the name that matched last."""

    async def _connect(self) -> None:
        for _ in range(len(self._names) - 1):
            try:
                return await super()._connect()
            except ssl.SSLCertVerificationError as error:
                if error.verify_code not in _NAME_MISMATCHES:
                    raise
                self._names.rotate(-1)
        return await super()._connect()

    def _connection_arguments(self) -> Mapping[str, Any]:
        self._reload_certificates()
        arguments = super()._connection_arguments()
        if not _LENIENT:  # then no other connection has these settings
            arguments["ssl"].verify_flags &= ~ssl.VERIFY_X509_STRICT
        return {**arguments, "server_hostname": self._names[0]}

    def _reload_certificates(self) -> None:
        """redis-py reads the files once per connection object, and would reject a server whose CA was renewed since."""
        previous, self.ssl_context.context = self.ssl_context.context, None
        try:
            self.ssl_context.get()
        except OSError:  # a file was deleted, or is being replaced
            if previous is None:
                raise
            self.ssl_context.context = previous


_DIALED: Final[Mapping[type, type]] = {Connection: _DialedConnection, SSLConnection: _DialedTlsConnection}
