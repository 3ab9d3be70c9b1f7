"""The asyncio protocol that passes bytes between a socket and an `Http2Connection`, and runs its `Keepalive`."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any, Final

from dbgrains.concurrency.tasks import settle
from dbgrains.config import RemoteConfig
from dbgrains.remote.transport.addresses import join
from dbgrains.remote.transport.http2.connection import NO_ERROR, HeaderList, Http2Connection, Http2Stream
from dbgrains.remote.transport.http2.keepalive import Keepalive, KeepaliveStep, acknowledges
from dbgrains.remote.transport.link_service import CLOSE_GRACE_S, largest_frame
from dbgrains.remote.transport.peer_names import names_in

WRITE_BYTES_MAX: Final = 256 * 1024
"""The high-water mark of the socket's write buffer."""

_IPV4_IN_IPV6: Final = "::ffff:"


class Http2Protocol(asyncio.Protocol):
    """Either side of one connection, on asyncio's own loop or uvloop."""

    def __init__(
        self,
        config: RemoteConfig,
        on_headers: Callable[[Http2Protocol, Http2Stream, HeaderList, bool], None],
        *,
        is_client: bool,
    ) -> None:
        """`on_headers` gets the headers of each stream, and whether these are its first."""
        loop = self._loop = asyncio.get_running_loop()
        self.connection = Http2Connection(self, _not_connected, largest_frame(config), is_client=is_client)
        # Bound directly, which saves one call per message.
        self.data_received = self.connection.receive  # type: ignore[method-assign]
        self.peer_names: tuple[str, ...] = ()
        self.greeted: asyncio.Future[None] = loop.create_future()
        """Resolves when the peer's first SETTINGS arrive, or the connection ends."""
        self.used: asyncio.Future[None] = loop.create_future()
        """Resolves when a stream is opened, or the connection ends."""
        self.lost: asyncio.Future[str] = loop.create_future()
        """Resolves to the reason when the connection ends."""
        self.closed: asyncio.Future[None] = loop.create_future()
        """Resolves when the socket is closed too."""
        self._on_headers = on_headers
        self._keepalive = Keepalive(config.keepalive_interval_s, config.keepalive_timeout_s, config.standstill_s)
        self._transport: Any = None
        self._timer: asyncio.TimerHandle | None = None
        self._unwritten = 0
        self._idle_after_s = config.idle_after_s
        self._idle_s = 0.0
        """Seconds without a stream."""

    async def close(self) -> None:
        """Close gracefully: flush what was written, if the peer reads."""
        if not self.lost.done():
            self.connection.go_away(NO_ERROR)
            self._end("the connection was closed")
        if self._transport is not None:
            try:
                await asyncio.wait({self.closed}, timeout=CLOSE_GRACE_S)
            finally:
                self._abort_socket()  # even if the caller is cancelled
            await self.closed

    def abort(self, reason: str) -> None:
        self._lost(reason)
        self._abort_socket()

    def _abort_socket(self) -> None:
        if self._transport is not None and not self.closed.done():
            self._transport.abort()

    # --- called by the event loop -------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BYTES_MAX)
        address = transport.get_extra_info("peername")
        connection = self.connection
        connection.output = transport.write if type(transport).__module__.startswith("uvloop") else self._write
        connection.peer = join(address[0].removeprefix(_IPV4_IN_IPV6), address[1]) if address else "unknown"
        self.peer_names = names_in(transport.get_extra_info("peercert"))
        connection.greet()
        self._schedule_tick()

    def pause_writing(self) -> None:
        self.connection.set_full(True)

    def resume_writing(self) -> None:
        self._unwritten = sys.maxsize  # for `_tick`: the peer has read, however full the buffer is by then
        self.connection.set_full(False)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set_result(None)
        what = "closed the connection" if exc is None else f"is gone: {getattr(exc, 'strerror', None) or exc}"
        self._lost(f"{self.connection.peer} {what}")

    def _write(self, data: bytes | memoryview) -> None:
        """Skip writes to a broken connection, because asyncio would log nearly every one."""
        if not self._transport.is_closing():
            self._transport.write(data)

    # --- called by the connection -------------------------------------------------------------------------

    def headers_received(self, stream: Http2Stream, headers: HeaderList, *, is_first: bool) -> None:
        settle(self.used)
        self._on_headers(self, stream, headers, is_first)

    def settings_received(self) -> None:
        settle(self.greeted)

    def connection_failed(self, reason: str) -> None:
        """Close after a protocol error, in a way that lets the peer read the reason.

        Closing a socket with unread data resets the connection and drops what was written. So input is read and
        discarded for a short while first.
        """
        self._lost(reason)
        if self._transport.can_write_eof():
            self._transport.write_eof()
        asyncio.get_running_loop().call_later(CLOSE_GRACE_S, self._abort_socket)

    # --- keepalive ----------------------------------------------------------------------------------------

    def _schedule_tick(self) -> None:
        self._timer = self._loop.call_at(self._keepalive.next_tick_at(self._loop.time()), self._tick)

    def _tick(self) -> None:
        # A peer that sends but does not read counts as dead. While the streams are paused, the buffer barely grows.
        unwritten = self._transport.get_write_buffer_size()
        reads = not self.connection.is_full or unwritten < self._unwritten
        self._unwritten = unwritten
        step = self._keepalive.tick(self.connection.tick() and reads, self._is_host_there)
        if step is KeepaliveStep.DISCONNECT:
            what = "silent" if reads else "not reading"
            self.abort(f"{self.connection.peer} is {what}: no sign of life within the keepalive timeout")
            return
        if step is KeepaliveStep.PING:
            self.connection.ping()
        self._idle_s = 0.0 if self.connection.streams else self._idle_s + self._keepalive.tick_s
        if self._idle_s > self._idle_after_s:
            self.connection.go_away()
            self._end("the connection was idle, without an open stream")
            return
        self._schedule_tick()

    def _is_host_there(self, silent_s: float) -> bool:
        return acknowledges(self._transport.get_extra_info("socket"), silent_s)

    def _end(self, reason: str) -> None:
        self._transport.close()
        if not self.closed.done():
            # The transport waits for the peer to read, however long that takes.
            asyncio.get_running_loop().call_later(CLOSE_GRACE_S, self._abort_socket)
        self._lost(reason)

    def _lost(self, reason: str) -> None:
        if self.lost.done():
            return
        if self._timer is not None:
            self._timer.cancel()
        self.lost.set_result(self.connection.end(reason))
        self.connection.output = _not_connected
        settle(self.greeted)
        settle(self.used)


def _not_connected(data: object) -> None:
    """Discard output while there is no socket."""
