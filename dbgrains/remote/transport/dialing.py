"""TCP connections by host name that never wait for asyncio's worker threads.

`getaddrinfo` blocks, so asyncio calls it in its default executor. Applications fill that executor with blocking work of
their own (`asyncio.to_thread`). A member that has lost its connections would wait for that work before it could connect
again, and its leases would expire meanwhile. So each name is looked up in a thread that was started for it: one thread
per name at a time, however many callers wait for the answer, and at most `LOOKUPS_MAX` threads.

Answers are not cached, because a name may lead to another server the next time. There is one exception: an answer
serves callers for one more second after it came. So a name server that answers after five seconds is good enough,
although no caller waits for that long.

Start with `open_socket`.
"""

from __future__ import annotations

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
from typing import Any, Final, TypeAlias

LOOKUPS_MAX: Final = 32
"""Lookups of different names at the same time, each in a thread of its own."""

_KEPT_S: Final = 1.0
"""Time for which an answer serves further callers."""

_ABANDONED_AFTER_S: Final = 30.0
"""A lookup that takes longer counts as stuck, and the next caller begins another one."""

Address: TypeAlias = tuple[socket.AddressFamily, Any]
"""Family and socket address; the host in it is a number, not a name."""


@dataclass(slots=True)
class _Lookup:
    """A lookup of one name, and its answer."""

    began: float
    answer: Future[list[Address]] = field(default_factory=Future)
    ended: float | None = None

    def serves(self, now: float) -> bool:
        """True if a caller may use this answer instead of starting another lookup."""
        if self.ended is None:
            return now < self.began + _ABANDONED_AFTER_S
        return now < self.ended + _KEPT_S and self.answer.exception() is None


class NameLookups:
    """Looks names up in threads of its own. May be used from several threads and event loops."""

    def __init__(self, resolve: Callable[[str, int], list[Address]]) -> None:
        """`resolve` blocks until it has the addresses, or raises OSError."""
        self._resolve = resolve
        self.forget()

    def forget(self) -> None:
        """Begin again from empty: a forked process has none of its parent's threads."""
        self._lock = threading.Lock()
        self._lookups: dict[tuple[str, int], _Lookup] = {}
        self._threads = 0

    async def addresses_of(self, host: str, port: int, *, timeout_s: float) -> list[Address]:
        """The addresses of a host, in the order in which to try them. Raises OSError if there are none, or
        TimeoutError.
        """
        if (number := _numeric(host, port)) is not None:
            return [number]
        async with asyncio.timeout(timeout_s):
            return await asyncio.wrap_future(self._lookup(host, port).answer)

    def _lookup(self, host: str, port: int) -> _Lookup:
        now = time.monotonic()
        with self._lock:
            self._lookups = {key: one for key, one in self._lookups.items() if one.serves(now)}
            found = self._lookups.get((host, port))
            if found is not None:
                return found
            if self._threads >= LOOKUPS_MAX:
                raise OSError(errno.EAGAIN, f"{host} is not looked up: {self._threads} lookups of names are under way")
            lookup = self._lookups[host, port] = _Lookup(now)
            lookup.answer.set_running_or_notify_cancel()  # from here on, a cancelled caller doesn't cancel the lookup
            self._threads += 1
        # A daemon, because a process that ends does not wait for a name server.
        thread = threading.Thread(target=self._run, args=(lookup, host, port), name=f"name of {host}", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # Python 3.12.0 to 3.12.2 start no threads while the process ends, and its member leaves
            self._run(lookup, host, port)
        return lookup

    def _run(self, lookup: _Lookup, host: str, port: int) -> None:
        try:
            answer = self._resolve(host, port)
        except Exception as error:  # noqa: BLE001  the waiting callers raise it
            lookup.answer.set_exception(error)
        else:
            lookup.answer.set_result(answer)
        with self._lock:
            lookup.ended = time.monotonic()
            self._threads -= 1

    def __repr__(self) -> str:
        return f"NameLookups({self._threads} under way)"


def _resolved(host: str, port: int) -> list[Address]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [(family, _without_zone(family, address)) for family, _, _, _, address in found]


def _without_zone(family: socket.AddressFamily, address: Any) -> Any:
    """`fe80::1%eth0` without the interface. The address has the interface's number too, and asyncio would look up the
    name.
    """
    return (address[0].partition("%")[0], *address[1:]) if family is socket.AF_INET6 else address


_NAMES: Final = NameLookups(_resolved)
if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_NAMES.forget)


async def addresses_of(host: str, port: int, *, timeout_s: float) -> list[Address]:
    """The addresses of a host, in the order in which to try them. Raises OSError or TimeoutError."""
    return await _NAMES.addresses_of(host, port, timeout_s=timeout_s)


async def open_socket(host: str, port: int, *, timeout_s: float, names: NameLookups = _NAMES) -> socket.socket:
    """Connect a non-blocking socket, for `asyncio.open_connection(sock=...)`. Raises OSError or TimeoutError.

    Each of several addresses gets its share of the time that is left, so one that drops packets doesn't use it all.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    addresses = await names.addresses_of(host, port, timeout_s=timeout_s)
    problem: Exception = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    for number, (family, address) in enumerate(addresses):
        share_s = (deadline - loop.time()) / (len(addresses) - number)
        try:
            return await _connected(family, address, share_s)
        except OSError as error:  # TimeoutError is one
            problem = error
    raise problem


async def _connected(family: socket.AddressFamily, address: Any, timeout_s: float) -> socket.socket:
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        send_at_once(connection)
        async with asyncio.timeout(timeout_s):
            await _connect(connection, address)
    except BaseException as error:
        connection.close()
        if isinstance(error, OSError) and error.errno is not None:  # asyncio's own text leaves out the reason
            raise OSError(error.errno, os.strerror(error.errno)) from None
        raise
    return connection


async def _connect(connection: socket.socket, address: Any) -> None:
    """Do what `sock_connect` does. That of uvloop starts threads even for an address that is a number, and a process
    that is forked after that crashes at its end, when it waits for them.
    """
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":  # its event loop has no `add_writer`
        await loop.sock_connect(connection, address)
        return
    with suppress(BlockingIOError, InterruptedError):  # it goes on
        connection.connect(address)
    has_ended = asyncio.Event()
    loop.add_writer(connection.fileno(), has_ended.set)
    try:
        await has_ended.wait()
    finally:
        loop.remove_writer(connection.fileno())
    if number := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))


def send_at_once(connection: socket.socket) -> None:
    """Let small packets leave before earlier ones are acknowledged, which takes up to 40 ms.

    uvloop does the same for every socket, asyncio's own loop not for one that it is given. The connections that a
    listening socket accepts are set as it is.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _numeric(host: str, port: int) -> Address | None:
    """The address if `host` is a number already; None for a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            socket.inet_pton(family, host)
            return family, (host, port)
    return None
