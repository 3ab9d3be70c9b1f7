"""Binds listening sockets, and explains how to fix an address that cannot be bound."""

import errno
import os
import socket
from typing import Final

from dbgrains.errors import ConfigError
from dbgrains.remote.transport.addresses import is_wildcard, join
from dbgrains.remote.transport.dialing import addresses_of

NAME_TIMEOUT_S: Final = 10.0
"""The timeout for resolving the host."""

_BACKLOG: Final = 512

_HELP: Final = {
    errno.EADDRINUSE: "End the process that has it, or set another `port`; 0 takes one that is free",
    errno.EADDRNOTAVAIL: "`host` must be an address of this machine; the `advertised_host` of a member may be any name",
}


async def bind(host: str, port: int) -> list[socket.socket]:
    """Listen on all addresses of `host`, with the same port on each. Raises ConfigError if that fails."""
    sockets: list[socket.socket] = []
    try:
        if is_wildcard(host) and socket.has_dualstack_ipv6():
            found = [(socket.AF_INET6, ("::", port))]
        else:
            found = await addresses_of(host.strip("[]"), port, timeout_s=NAME_TIMEOUT_S)
        for family, address in dict.fromkeys(found):
            bound = socket.create_server(
                (address[0], port, *address[2:]), family=family, backlog=_BACKLOG,
                dualstack_ipv6=is_wildcard(host) and family == socket.AF_INET6,
            )  # fmt: skip
            bound.setblocking(False)
            sockets.append(bound)
            port = bound.getsockname()[1]
    except OSError as error:
        for bound in sockets:
            bound.close()
        raise cannot_bind(host, port, error) from error
    return sockets


def cannot_bind(host: str, port: int, error: OSError) -> ConfigError:
    reason = error.strerror or str(error) or "its name has no address yet"
    if error.errno is not None and error.errno > 0:  # use the operating system's message, without Python's additions
        reason = os.strerror(error.errno)
    help = _HELP.get(error.errno or 0, "")
    return ConfigError(f"cannot bind {join(host, port)}: {reason.lower()}{help and f'. {help}'}")
