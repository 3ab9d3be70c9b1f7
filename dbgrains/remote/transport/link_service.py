"""The gRPC service that carries links. Both network transports take its name, limits and connect policy from here."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import Final

from dbgrains.config import RemoteConfig
from dbgrains.errors import ConfigError, UnreachableError
from dbgrains.remote.transport import Connection
from dbgrains.remote.transport.certificates import RENEWING_S

SERVICE: Final = "dbgrains.remote.Link"

METHOD: Final = "Open"

CLOSE_GRACE_S: Final = 0.5
"""Time that a graceful close waits for the peer before it aborts the stream."""

_FRAME_BYTES_MIN: Final = 16 * 1024 * 1024

_PLAIN_TEXT: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""Reasons that OpenSSL reports when the peer responds without TLS."""


def largest_frame(config: RemoteConfig) -> int:
    """The largest frame that a stream accepts.

    A larger frame breaks the stream. The limit exceeds `message_bytes_max`, so that an oversized message fails alone.
    """
    return max(_FRAME_BYTES_MIN, 2 * config.message_bytes_max + _FRAME_BYTES_MIN // 2)


async def connect_in_time(
    connect: Callable[[str], Awaitable[Connection]], address: str, config: RemoteConfig
) -> Connection:
    """Connect within `connect_timeout_s`. With TLS, retry once: either side may be renewing its certificate."""
    limit_s = config.connect_timeout_s
    try:
        async with asyncio.timeout(limit_s):
            try:
                return await connect(address)
            except UnreachableError as error:
                if config.tls is None or error.refused:
                    raise
            await asyncio.sleep(RENEWING_S)
            return await connect(address)
    except TimeoutError:
        raise UnreachableError(f"{address} does not answer within {limit_s:g} s") from None


def unreachable(address: str, error: OSError | ConfigError) -> UnreachableError:
    """Translate the failure of a TCP connect or a TLS handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"its certificate is not accepted: {error.verify_message}"
    elif isinstance(error, ssl.SSLError) and error.reason in _PLAIN_TEXT:
        reason = "it speaks plain text, and this process is configured with RemoteConfig.tls"
    elif isinstance(error, ssl.SSLError):
        reason = f"no TLS connection: {error.reason or error}"
    elif isinstance(error, TimeoutError):
        reason = "no answer"
    else:
        reason = getattr(error, "strerror", None) or str(error) or "it closed the connection"
    return UnreachableError(f"{address} cannot be reached: {reason}", refused=isinstance(error, ConnectionRefusedError))
