"""StreamSource: buffers the items of a stream until its reader fetches them. `methods/streams.py` produces them."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Final

from dbgrains.actor.process import ReplyTo
from dbgrains.concurrency.tasks import new_task, settle
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.core.grains.streams import READER_TIMEOUT_S, StreamItems
from dbgrains.errors import DbgrainsError, StreamLostError
lazy from dbgrains.core.activation.activation import GrainCell

ITEMS_MAX: Final = 64
"""Buffered items at which the generator is suspended; also the size of a batch."""

BYTES_MAX: Final = 256 * 1024
"""Buffered bytes at which the generator is suspended; also the size of a batch, unless one item is larger."""


class StreamSource:
    """One open stream of a grain. A task runs the grain's async generator, and buffers its items. The caller, or
    *reader*, takes them in batches with *fetches*, which are long polls.
    """

    def __init__(self, turn: Turn, produce: Callable[[StreamSource], Coroutine[object, object, DbgrainsError | None]]):
        """`produce` calls `put` for each item, and returns the error that ends the stream, if any."""
        context = self._context = turn.cell
        # Random, because the next activation has the same PID: a reader must not get the items of another stream.
        self.id = context.system.random.getrandbits(62)
        self.is_over = False
        """True once the generator has finished."""
        self.is_closed = False
        self.turn = turn
        self._buffer: deque[bytes] = deque()
        self._buffer_bytes = 0
        self._final_error: DbgrainsError | None = None
        self._pending_fetch: ReplyTo | None = None
        self._fetch_timeout: asyncio.TimerHandle | None = None
        loop = context.system.loop
        self.may_produce: asyncio.Future[None] = loop.create_future()
        """Completes when the generator may start or resume."""
        self._idle_timeout: asyncio.TimerHandle | None = loop.call_later(READER_TIMEOUT_S, self.close)
        self._task = new_task(produce(self), name=f"dbgrains stream {turn.method}", loop=loop)
        self._task.add_done_callback(self._ended)
        context.running_turns.add_stream(self)

    @property
    def is_running(self) -> bool:
        return not self._task.done()

    @property
    def is_cancelling(self) -> bool:
        return self._task.cancelling() > 0

    def next(self, reader: ReplyTo, wait_s: float) -> None:
        """Handle a fetch: reply with the next batch, or with an empty one after `wait_s`."""
        self._end_fetch([])  # a fetch that is still pending has timed out at the reader
        if self._idle_timeout is not None:
            self._idle_timeout.cancel()
            self._idle_timeout = None
        self._pending_fetch = reader
        if not self._buffer:
            settle(self.may_produce)
        self._end_fetch_if_ready()
        if self._pending_fetch is not None:
            self._fetch_timeout = self._context.system.loop.call_later(wait_s, self._end_fetch, [])

    def keep_alive(self) -> None:
        """Restart the timeout that closes a stream whose reader has gone."""
        if self._idle_timeout is not None:
            self._idle_timeout.cancel()
            self._idle_timeout = self._context.system.loop.call_later(READER_TIMEOUT_S, self.close)

    def close(self) -> None:
        """Cancel the generator, because its reader has gone or its grain is stopping."""
        self.is_closed = True
        self._task.cancel()
        reader = self._take_pending_fetch()
        if reader is not None:
            reader.fail(stream_lost(self._context))
        self._remove()

    async def put(self, payload: bytes) -> None:
        """Buffer an item, and wait while the buffer is full."""
        self._buffer.append(payload)
        self._buffer_bytes += len(payload)
        self._end_fetch_if_ready()
        while len(self._buffer) >= ITEMS_MAX or self._buffer_bytes >= BYTES_MAX:
            self.may_produce = self._context.system.loop.create_future()
            await self.may_produce  # until a fetch takes items

    def _ended(self, task: asyncio.Task[DbgrainsError | None]) -> None:
        if task.cancelled():
            self._final_error = stream_lost(self._context)
        elif (error := task.exception()) is not None:
            self._final_error = stream_lost(self._context)
            self._context.stop_after(error)
        else:
            self._final_error = task.result()
        self.is_over = True
        self._context.running_turns.end_interleaved(self.turn)
        self._end_fetch_if_ready()

    def _end_fetch_if_ready(self) -> None:
        """Reply to the waiting reader, if there are items or the stream has finished."""
        if self._pending_fetch is None or not (self._buffer or self.is_over):
            return
        taken: list[bytes] = []
        size_bytes = 0
        while self._buffer and len(taken) < ITEMS_MAX:
            if taken and size_bytes + len(self._buffer[0]) > BYTES_MAX:  # the first item is sent whatever its size
                break
            taken.append(self._buffer.popleft())
            size_bytes += len(taken[-1])
        self._buffer_bytes -= size_bytes
        settle(self.may_produce)
        if not taken and self._final_error is not None:  # the reader gets the error only after all earlier items
            reader = self._take_pending_fetch()
            if reader is not None:
                reader.fail(self._final_error)
            self._remove()
        else:
            self._end_fetch(taken)

    def _end_fetch(self, payloads: list[bytes]) -> None:
        reader = self._take_pending_fetch()
        if reader is None:
            return
        is_last = self.is_over and not self._buffer and self._final_error is None
        reader.reply(StreamItems(payloads, is_last))
        if is_last:
            self._remove()
        else:
            self._idle_timeout = self._context.system.loop.call_later(READER_TIMEOUT_S, self.close)

    def _take_pending_fetch(self) -> ReplyTo | None:
        reader, self._pending_fetch = self._pending_fetch, None
        if self._fetch_timeout is not None:
            self._fetch_timeout.cancel()
            self._fetch_timeout = None
        return reader

    def _remove(self) -> None:
        if self._idle_timeout is not None:
            self._idle_timeout.cancel()
            self._idle_timeout = None
        self._context.running_turns.end_stream(self)


def stream_lost(context: GrainCell) -> StreamLostError:
    return StreamLostError(
        f"{context.describe()} has closed the stream: the grain was deactivated, its task was cancelled, or no "
        "reader fetched items for too long"
    )
