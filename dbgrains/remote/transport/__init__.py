"""Transport: ordered, reliable byte frames between two processes, as the links need them.

A `Transport` serves one address and connects to others. A `Connection` is one open stream. It works without tasks, as
asyncio's own transports and protocols do: `write` returns at once, and the `Receiver` is called in the step of the
event loop in which a frame arrives. So a link can answer a request in the step that brought it. Code that prefers to
wait wraps a connection in an `AwaitableConnection`.

Handshake, names and requests belong to the links. `http2/` and `grpcio/` connect processes; `memory_transport` and the
network of `testing/simulation` serve tests. All pass `tests/conformance/transport_suite.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypeAlias


class Receiver(Protocol):
    """The user of one end of a stream. Its methods must not raise, and not wait."""

    def frame_received(self, frame: bytes) -> None:
        """A frame has arrived."""

    def has_room(self) -> None:
        """After a `write` that returned False there is room again, or the stream broke and the next `write` says so."""

    def stream_ended(self, error: str | None) -> None:
        """The stream is over, and nothing follows. None: the other end closed it in order; otherwise it broke."""


class Connection(Protocol):
    """Either end of a stream. Frames arrive whole and in order, or the stream is broken."""

    @property
    def peer(self) -> str:
        """The address of the other end, for logs."""
        ...

    @property
    def peer_names(self) -> tuple[str, ...]:
        """The names in the other end's verified certificate; empty without mutual TLS."""
        ...

    def set_receiver(self, receiver: Receiver, /) -> None:
        """Call `receiver` from now on. Call this before `write` and `resume`."""

    def resume(self) -> None:
        """Pass on what arrives and what has arrived, until `pause`. A new connection is paused."""

    def pause(self) -> None:
        """Keep frames, and the news of the end, until `resume`. The other end soon has no room to write."""

    def write(self, frame: bytes, /) -> bool:
        """Send one frame. Returns True if there is room for the next; otherwise wait for `Receiver.has_room`.

        Raises ConnectionLostError if the stream is broken or closed. Frames that were written before that may have
        arrived or not.
        """
        ...

    async def close(self, reason: str = "") -> None:
        """End the stream. Frames that were written before still arrive if the other end reads. The receiver is not
        called any more. A second call does nothing.
        """


Accept: TypeAlias = Callable[[Connection], Awaitable[None]]
"""Runs one accepted connection; the stream ends when it returns."""


class Listener(Protocol):
    """A bound address that accepts connections."""

    @property
    def port(self) -> int:
        """The port that was bound."""
        ...

    async def stop(self, grace_s: float = 0.0) -> None:
        """Accept no more streams, give open ones `grace_s` to end, then break them. Waits for their handlers."""


class Transport(Protocol):
    """Opens and accepts connections. One instance serves one `Remote`."""

    async def serve(self, host: str, port: int, accept: Accept) -> Listener:
        """Bind an address and accept connections. Raises ConfigError if it can't be bound; the text says which address
        and why.
        """
        ...

    async def connect(self, address: str) -> Connection:
        """Open a stream to `address` (host:port), within the connect timeout.

        Raises UnreachableError if no process answers there, with the cause as precisely as it can be known; nothing was
        sent then.
        """
        ...

    async def close(self) -> None:
        """Break all open streams. Listeners are stopped by the code that started them."""


class Arrivals:
    """The receiving half of a connection, for transports to derive theirs from: they call `arrived` and `end`.

    It passes frames on to the receiver, and keeps those that come while the connection is paused.
    """

    __slots__ = ("_error", "_is_over", "_kept", "is_paused", "receiver")

    def __init__(self) -> None:
        self.receiver: Receiver = NO_RECEIVER
        self.is_paused = True
        self._kept: deque[bytes] = deque()
        self._is_over = False
        self._error: str | None = None

    def set_receiver(self, receiver: Receiver) -> None:
        """Call `receiver` from now on."""
        self.receiver = receiver

    def pause(self) -> None:
        """Keep what arrives."""
        self.is_paused = True

    def resume(self) -> None:
        """Pass on what was kept, and from now on what arrives."""
        self.is_paused = False
        while self._kept and not self.is_paused:
            frame = self._kept.popleft()
            self.taken(frame)
            self.receiver.frame_received(frame)
        if self._is_over and not self.is_paused:
            self._tell_end()

    def arrived(self, frame: bytes) -> None:
        """Pass on a frame, or keep it."""
        if self.is_paused:
            self._kept.append(frame)
        else:
            self.taken(frame)
            self.receiver.frame_received(frame)

    def end(self, error: str | None) -> None:
        """Pass on that the stream is over, after all frames. Only the first call counts."""
        if not self._is_over:
            self._is_over = True
            self._error = error
            if not self.is_paused:
                self._tell_end()

    def dismiss(self) -> None:
        """Call the receiver no more: this end was closed."""
        self.receiver = NO_RECEIVER
        self.resume()

    def taken(self, frame: bytes) -> None:
        """Note that a frame leaves for the receiver, so that the other end may send more."""

    @property
    def kept_count(self) -> int:
        """The number of frames that wait for `resume`."""
        return len(self._kept)

    def _tell_end(self) -> None:
        receiver, self.receiver = self.receiver, NO_RECEIVER
        receiver.stream_ended(self._error)


class _NoReceiver:
    """Takes the place of a receiver before there is one, and after the end."""

    def frame_received(self, frame: bytes) -> None:
        """Drop the frame: this end was closed."""

    def has_room(self) -> None:
        """Do nothing."""

    def stream_ended(self, error: str | None) -> None:
        """Do nothing."""


NO_RECEIVER: Final = _NoReceiver()
