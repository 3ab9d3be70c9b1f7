"""AwaitableConnection: a connection for code that waits for one frame after the other, as handshakes and tests do."""

from __future__ import annotations

import asyncio

from dbgrains.errors import ConnectionLostError
from dbgrains.remote.transport import Connection


class AwaitableConnection:
    """`send` and `receive` as coroutines, over the callbacks of a `Connection`.

    The connection is paused whenever no caller waits in `receive`. So another receiver can take it over between two
    frames and misses none.
    """

    def __init__(self, connection: Connection) -> None:
        self.peer = connection.peer
        self.peer_names = connection.peer_names
        self.connection = connection
        self._frame: bytes | None = None
        """The frame that has arrived and was not returned yet."""
        self._error: str | None = None
        self._has_ended = False
        self._arrival: asyncio.Future[None] | None = None
        self._room: asyncio.Future[None] | None = None
        connection.set_receiver(self)

    async def send(self, frame: bytes) -> None:
        """Send one frame; returns when there is room for the next. One caller at a time.

        Raises ConnectionLostError if the stream is broken or closed: the frame may or may not have arrived.
        """
        self._room = asyncio.get_running_loop().create_future()
        try:
            if not self.connection.write(frame):
                await self._room
        finally:
            self._room = None

    async def receive(self) -> bytes | None:
        """Wait for the next frame; None if one of the ends closed the stream in order. One caller at a time.

        Raises ConnectionLostError if the stream broke.
        """
        if self._frame is None and not self._has_ended:
            self._arrival = asyncio.get_running_loop().create_future()
            self.connection.resume()
            try:
                await self._arrival
            finally:
                self._arrival = None
                if not self._has_ended:
                    self.connection.pause()
        frame, self._frame = self._frame, None
        if frame is None and self._error is not None:
            raise ConnectionLostError(self._error)
        return frame

    async def close(self, reason: str = "") -> None:
        """End the stream. Frames that were sent before still arrive if the other end reads."""
        self.stream_ended(self._error)
        await self.connection.close(reason)

    def frame_received(self, frame: bytes) -> None:
        """Keep one frame for the caller of `receive`."""
        self.connection.pause()
        self._frame = frame
        _wake(self._arrival)

    def has_room(self) -> None:
        """Let the caller of `send` go on."""
        _wake(self._room)

    def stream_ended(self, error: str | None) -> None:
        """Let the callers go on, and tell those that come later."""
        self._has_ended = True
        self._error = error
        _wake(self._arrival)
        _wake(self._room)


def _wake(waiting: asyncio.Future[None] | None) -> None:
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
