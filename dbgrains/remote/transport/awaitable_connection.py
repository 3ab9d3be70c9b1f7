"""Adapts a `Connection` for code that awaits one frame at a time, such as handshakes and tests."""

import asyncio

from dbgrains.concurrency.tasks import settle
from dbgrains.errors import ConnectionLostError
from dbgrains.remote.transport import Connection


class AwaitableConnection:
    """`send` and `receive` as coroutines. The connection is paused outside `receive`, so another receiver can take it
    over without missing a frame.
    """

    def __init__(self, connection: Connection) -> None:
        self.peer = connection.peer
        self.peer_names = connection.peer_names
        self.connection = connection
        self._frame: bytes | None = None
        """A frame that `receive` has not returned yet."""
        self._error: str | None = None
        self._has_ended = False
        self._arrival: asyncio.Future[None] | None = None
        self._capacity: asyncio.Future[None] | None = None
        connection.set_receiver(self)

    async def send(self, frame: bytes) -> None:
        """Send one frame, and wait until the stream accepts the next. Not for concurrent use.

        Raises ConnectionLostError if the stream is broken or closed. The frame may or may not have arrived.
        """
        self._capacity = asyncio.get_running_loop().create_future()
        try:
            if not self.connection.write(frame):
                await self._capacity
        finally:
            self._capacity = None

    async def receive(self) -> bytes | None:
        """The next frame, or None after a graceful close. Raises ConnectionLostError if the stream broke. Not for
        concurrent use.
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
        self.stream_ended(self._error)
        await self.connection.close(reason)

    def frame_received(self, frame: bytes) -> None:
        self.connection.pause()
        self._frame = frame
        settle(self._arrival)

    def on_capacity(self) -> None:
        settle(self._capacity)

    def stream_ended(self, error: str | None) -> None:
        self._has_ended = True
        self._error = error
        settle(self._arrival)
        settle(self._capacity)
