"""The two ends of a bidirectional grpcio stream, adapted to the callback interface of `Connection`."""

import asyncio
from contextlib import suppress
from typing import Any, Final

import grpc.aio as aio

from dbgrains.concurrency.tasks import cancel_and_wait, new_task
from dbgrains.errors import ConnectionLostError, UnreachableError
from dbgrains.remote.transport import Arrivals
from dbgrains.remote.transport.grpcio.listening import names_of_peer
from dbgrains.remote.transport.link_service import CLOSE_GRACE_S, METHOD, SERVICE

_EOF: Final[Any] = vars(aio)["EOF"]  # missing from the type stubs

READ_AHEAD_S: Final = 0.25
"""The time between two read-aheads, and the longest that one may take."""

READ_AHEAD_BYTES: Final = 4 * 1024 * 1024

READ_S: Final = 0.002
READ_ITERATIONS: Final = 4
"""A read that takes longer than both this time and these event-loop iterations is waiting for the peer."""


class _StreamEnd(Arrivals):
    """One end of a stream.

    grpcio allows one pending read and one pending write, and both must be awaited. So one task reads until the stream
    ends. Each write gets a task, and reports backpressure until that task is done.
    """

    def __init__(self, stream: Any, peer: str, peer_names: tuple[str, ...]) -> None:
        super().__init__()
        self.peer = peer
        self.peer_names = peer_names
        self._stream = stream
        self._write_error: str | None = None
        """The reason why the stream accepts no more writes; None while it does."""
        self._reader: asyncio.Task[None] | None = None
        self._writer: asyncio.Task[None] | None = None
        self._resumed = asyncio.Event()

    def resume(self) -> None:
        if self._reader is None:
            self._reader = new_task(self._read_all(), name="dbgrains-grpc-reader")
        self._resumed.set()  # first, because the receiver may pause again while it gets the buffered frames
        super().resume()

    def pause(self) -> None:
        super().pause()
        self._resumed.clear()

    def write(self, frame: bytes) -> bool:
        if self._write_error is not None:
            raise ConnectionLostError(self._write_error)
        self._writer = new_task(self._write(frame, self._writer), name="dbgrains-grpc-writer")
        return False

    def fail(self, reason: str) -> None:
        """Reject further writes, and report a broken stream to the receiver."""
        self._write_error = self._write_error or reason
        self.end(reason)

    async def _read_all(self) -> None:
        """Pass frames to the receiver until the stream ends, and wait while the receiver is paused.

        Every `READ_AHEAD_S`, this takes the backlog out of grpcio, where the deadlines of requests do not run.
        """
        now = asyncio.get_running_loop().time
        read_ahead_at = now() + READ_AHEAD_S
        try:
            frame = await self._stream.read()
            while frame is not _EOF:
                self.arrived(frame)
                await self._resumed.wait()
                if now() < read_ahead_at:
                    frame = await self._stream.read()
                else:
                    frame = await self._read_ahead()
                    read_ahead_at = now() + READ_AHEAD_S
        except Exception as error:  # noqa: BLE001  grpcio's exceptions have no common base class
            self.fail(self._broke(error))
        else:
            self.end(None)

    async def _read_ahead(self) -> Any:
        """Take all frames that wait inside grpcio, and only then deliver them. Returns the result of the next read.

        A read takes several event-loop iterations, so a busy member reads more slowly than its peer writes. The backlog
        would stay inside grpcio, where its age is unknown and its deadlines do not run.
        """
        now = asyncio.get_running_loop().time
        until, size = now() + READ_AHEAD_S, 0
        frames: list[bytes] = []
        # The read is a task, so that waiting for it can time out without cancelling it. Only one may be pending.
        read = new_task(self._stream.read(), name="dbgrains-grpc-read")
        try:
            while size < READ_AHEAD_BYTES and now() < until and await _has_frame_soon(read):
                frames.append(read.result())
                size += len(frames[-1])
                read = new_task(self._stream.read(), name="dbgrains-grpc-read")
            for frame in frames:
                self.arrived(frame)
            return await read
        finally:
            read.cancel()  # does nothing unless this coroutine was cancelled or has failed

    async def _write(self, frame: bytes, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:  # a link sends its last frame without waiting for `on_capacity`
            await previous
        try:
            await self._stream.write(frame)
        except Exception as error:  # noqa: BLE001  grpcio's exceptions have no common base class
            self._write_error = self._write_error or self._broke(error)
        if self._writer is asyncio.current_task():
            self._writer = None
            self.receiver.on_capacity()

    def _broke(self, error: Exception) -> str:
        return f"the stream to {self.peer} broke: {_describe(error)}"

    async def _flush(self) -> None:
        """Stop delivering frames, reject further writes, and give the pending write time to finish."""
        self._write_error = self._write_error or f"the stream to {self.peer} was closed"
        self.dismiss()
        if self._writer is not None:
            await asyncio.wait({self._writer}, timeout=CLOSE_GRACE_S)

    async def _cancel_tasks(self) -> None:
        await cancel_and_wait(self._reader, self._writer)


class ClientConnection(_StreamEnd):
    """The connecting end. It owns its channel, and is in `opened` until it is closed."""

    def __init__(self, channel: Any, address: str, peer_names: tuple[str, ...], opened: set[ClientConnection]) -> None:
        super().__init__(channel.stream_stream(f"/{SERVICE}/{METHOD}")(wait_for_ready=False), address, peer_names)
        self._channel = channel
        self._opened = opened
        opened.add(self)

    async def wait_until_open(self, hint: str) -> None:
        """Wait for the connection. Raises UnreachableError, with `hint` unless the TCP connection was refused."""
        try:
            await self._stream.wait_for_connection()
        except aio.AioRpcError as error:
            reason = _describe(error)
            refused = "Connection refused" in reason
            message = f"{self.peer} cannot be reached: {'Connection refused' if refused else reason + hint}"
            raise UnreachableError(message, refused=refused) from None

    async def close(self, reason: str = "") -> None:
        if self not in self._opened:
            return
        try:
            await self._flush()
            with suppress(TimeoutError, aio.BaseError, aio.AioRpcError, asyncio.InvalidStateError):
                async with asyncio.timeout(CLOSE_GRACE_S):
                    await self._stream.done_writing()
                    await self._stream.code()
        finally:
            await self.abort()

    async def abort(self) -> None:
        """Cancel the stream and close the channel."""
        self._opened.discard(self)
        self._stream.cancel()
        self.fail("the transport was closed")
        await self._cancel_tasks()
        await self._channel.close()


class ServerConnection(_StreamEnd):
    """The accepting end. It does not use `context` after `close`."""

    def __init__(self, context: aio.ServicerContext[bytes, bytes]) -> None:
        super().__init__(context, context.peer() or "unknown", names_of_peer(context))

    async def close(self, reason: str = "") -> None:
        try:
            await self._flush()
        finally:
            await self._cancel_tasks()


async def _has_frame_soon(read: asyncio.Task[Any]) -> bool:
    await asyncio.wait({read}, timeout=READ_S)
    for _ in range(READ_ITERATIONS):
        if read.done():
            return read.exception() is None and read.result() is not _EOF
        await asyncio.sleep(0)
    return False


def _describe(error: Exception) -> str:
    return f"{error.code().name}: {error.details()}" if isinstance(error, aio.AioRpcError) else str(error)
