"""Opens TCP connections by host name without using asyncio's default executor. Start with `open_socket`.

`getaddrinfo` blocks, so asyncio runs it in the default executor, which applications fill with their own blocking work
(`asyncio.to_thread`). A member that has lost its connections would have to wait for that work, and its leases would
expire. So each name is resolved in a dedicated thread, which concurrent callers share.

A result is cached for only one second, because the name may point elsewhere next time. That second lets a retry use a
result that arrived after its first caller timed out, so a slow DNS server still works.
"""

import asyncio
import errno
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

LOOKUPS_MAX: Final = 32
"""The limit for concurrent lookups of different names, and so for threads."""

_CACHE_S: Final = 1.0

_ABANDONED_AFTER_S: Final = 30.0
"""A lookup that takes longer is considered stuck, and the next caller starts another."""

type Address = tuple[socket.AddressFamily, Any]
"""An address family and a socket address with a numeric host."""


@dataclass(slots=True)
class _Lookup:
    started_at: float
    result: Future[list[Address]] = field(default_factory=Future)
    ended_at: float | None = None

    def is_usable(self, now: float) -> bool:
        """True if a caller may share this lookup instead of starting another."""
        if self.ended_at is None:
            return now < self.started_at + _ABANDONED_AFTER_S
        return now < self.ended_at + _CACHE_S and self.result.exception() is None


class NameLookups:
    """Resolves names in dedicated threads. Safe to use from several threads and event loops."""

    def __init__(self, resolve: Callable[[str, int], list[Address]]) -> None:
        """`resolve` blocks until it has the addresses, or raises OSError."""
        self._resolve = resolve
        self.forget()

    def forget(self) -> None:
        """Reset after a fork, because the child has none of the parent's threads."""
        self._lock = threading.Lock()
        self._lookups: dict[tuple[str, int], _Lookup] = {}
        self._threads = 0

    async def addresses_of(self, host: str, port: int, *, timeout_s: float) -> list[Address]:
        """A host's addresses, in the order to try. Raises OSError or TimeoutError."""
        if (number := _numeric(host, port)) is not None:
            return [number]
        async with asyncio.timeout(timeout_s):
            return await asyncio.wrap_future(self._lookup(host, port).result)

    def _lookup(self, host: str, port: int) -> _Lookup:
        now = time.monotonic()
        with self._lock:
            self._lookups = {key: lookup for key, lookup in self._lookups.items() if lookup.is_usable(now)}
            found = self._lookups.get((host, port))
            if found is not None:
                return found
            if self._threads >= LOOKUPS_MAX:
                raise OSError(errno.EAGAIN, f"{host} is not looked up: {self._threads} DNS lookups are in progress")
            lookup = self._lookups[host, port] = _Lookup(now)
            lookup.result.set_running_or_notify_cancel()  # from here on, a cancelled caller doesn't cancel the lookup
            self._threads += 1
        # A daemon thread, so that process exit does not wait for a DNS server.
        thread = threading.Thread(target=self._run, args=(lookup, host, port), name=f"name of {host}", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process is at its thread limit, or the interpreter is finalizing
            self._run(lookup, host, port)
        return lookup

    def _run(self, lookup: _Lookup, host: str, port: int) -> None:
        try:
            result = self._resolve(host, port)
        except Exception as error:  # noqa: BLE001  the waiting callers raise it
            lookup.result.set_exception(error)
        else:
            lookup.result.set_result(result)
        with self._lock:
            lookup.ended_at = time.monotonic()
            self._threads -= 1


def _resolved(host: str, port: int) -> list[Address]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [(family, _without_zone(family, address)) for family, _, _, _, address in found]


def _without_zone(family: socket.AddressFamily, address: Any) -> Any:
    """Strip `%eth0` from `fe80::1%eth0`, or asyncio would resolve it as a name. The address still has the scope ID."""
    return (address[0].partition("%")[0], *address[1:]) if family is socket.AF_INET6 else address


_NAMES: Final = NameLookups(_resolved)
if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_NAMES.forget)


async def addresses_of(host: str, port: int, *, timeout_s: float) -> list[Address]:
    """The addresses of a host, in the order in which to try them. Raises OSError or TimeoutError."""
    return await _NAMES.addresses_of(host, port, timeout_s=timeout_s)


async def open_socket(host: str, port: int, *, timeout_s: float, names: NameLookups = _NAMES) -> socket.socket:
    """Connect a non-blocking socket, for `asyncio.open_connection(sock=...)`. Raises OSError or TimeoutError.

    The remaining time is divided among the remaining addresses, so that one that drops packets cannot use all of it.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    addresses = await names.addresses_of(host, port, timeout_s=timeout_s)
    problem: Exception = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    for number, (family, address) in enumerate(addresses):
        attempt_timeout_s = (deadline - loop.time()) / (len(addresses) - number)
        try:
            return await _connected(family, address, attempt_timeout_s)
        except OSError as error:  # TimeoutError is one
            problem = error
    raise problem


async def _connected(family: socket.AddressFamily, address: Any, timeout_s: float) -> socket.socket:
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        set_no_delay(connection)
        async with asyncio.timeout(timeout_s):
            await _connect(connection, address)
    except BaseException as error:
        connection.close()
        if isinstance(error, OSError) and error.errno is not None:  # asyncio's own message omits the cause
            raise OSError(error.errno, os.strerror(error.errno)) from None
        raise
    return connection


async def _connect(connection: socket.socket, address: Any) -> None:
    """Replaces `sock_connect`. In uvloop that starts threads even for a numeric address, and a process forked
    afterwards crashes at exit when it joins them.
    """
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":  # its event loop has no `add_writer`
        await loop.sock_connect(connection, address)
        return
    with suppress(BlockingIOError, InterruptedError):  # the connect is in progress
        connection.connect(address)
    has_ended = asyncio.Event()
    loop.add_writer(connection.fileno(), has_ended.set)
    try:
        await has_ended.wait()
    finally:
        loop.remove_writer(connection.fileno())
    if number := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))


def set_no_delay(connection: socket.socket) -> None:
    """Set TCP_NODELAY. Nagle's algorithm would delay small packets by up to 40 ms.

    uvloop sets it on every socket, but asyncio's own loop not on one that it is given. Accepted sockets inherit it from
    the listener.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _numeric(host: str, port: int) -> Address | None:
    """The address if `host` is an IP address, or None for a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            socket.inet_pton(family, host)
            return family, (host, port)
    return None
