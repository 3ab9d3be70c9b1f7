"""The grain's side of a stream: runs the async generator and buffers its items until the reader fetches them.

`dbgrains.core.grains.streams` describes the protocol. The generator runs interleaved with the turns of its grain, like
a `@reentrant` method, so the grain's attributes can change at each of its awaits and yields.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from dbgrains.actor.process import ReplyTo, Sender
from dbgrains.actor.reply import FencedReply
from dbgrains.concurrency.tasks import new_task, settle
from dbgrains.core.activation.methods.failures import method_error
from dbgrains.core.activation.methods.saved_changes import check_saved, release_values, store_read_defaults
from dbgrains.core.activation.turns.open_transaction import transaction_of
from dbgrains.core.activation.turns.task_marker import mark_tasks
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.streams import READER_TIMEOUT_S, StreamCancel, StreamItems, StreamNext, StreamOpened
from dbgrains.errors import DbgrainsError, Outcome, OverloadedError, SerializationError, StateError, StreamLostError

if TYPE_CHECKING:
    from dbgrains.core.activation.typed_cell import TypedCell
    from dbgrains.core.grains.method import GrainMethod

ITEMS_MAX: Final = 64
"""Buffered items at which the generator is suspended; also the size of a batch."""

BYTES_MAX: Final = 256 * 1024
"""Buffered bytes at which the generator is suspended; also the size of a batch, unless one item is larger."""

STREAMS_MAX: Final = 1_000


class StreamSource:
    """One open stream of a grain. A task runs the grain's async generator, and buffers its items. The caller, or
    *reader*, takes them in batches with *fetches*, which are long polls.
    """

    def __init__(self, context: TypedCell, method: GrainMethod, generator: AsyncGenerator[object], turn: Turn):
        # Random, because the next activation has the same PID: a reader must not get the items of another stream.
        self.id = context.system.random.getrandbits(62)
        self.is_over = False
        """True once the generator has finished."""
        self._is_closed = False
        self._context = context
        self._method = method
        self.turn = turn
        self._buffer: deque[bytes] = deque()
        self._buffer_bytes = 0
        self._final_error: DbgrainsError | None = None
        self._pending_fetch: ReplyTo | None = None
        self._fetch_timeout: asyncio.TimerHandle | None = None
        loop = context.system.loop
        self._may_produce: asyncio.Future[None] = loop.create_future()
        """Completes when the generator may start or resume."""
        self._idle_timeout: asyncio.TimerHandle | None = loop.call_later(READER_TIMEOUT_S, self.close)
        self._task = new_task(self._run(generator), name=f"dbgrains stream {turn.method}", loop=loop)
        self._task.add_done_callback(self._ended)
        context.running_turns.add_stream(self)

    @property
    def is_running(self) -> bool:
        return not self._task.done()

    def next(self, reader: ReplyTo, wait_s: float) -> None:
        """Handle a fetch: reply with the next batch, or with an empty one after `wait_s`."""
        self._end_fetch([])  # a fetch that is still pending has timed out at the reader
        if self._idle_timeout is not None:
            self._idle_timeout.cancel()
            self._idle_timeout = None
        self._pending_fetch = reader
        if not self._buffer:
            settle(self._may_produce)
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
        self._is_closed = True
        self._task.cancel()
        reader = self._take_pending_fetch()
        if reader is not None:
            reader.fail(_lost(self._context))
        self._remove()

    async def _run(self, generator: AsyncGenerator[object]) -> None:
        """Move the generator's items into the buffer, and pause it while that is full.

        A failure is stored instead of raised, so that the reader gets it after the items that came before it.
        """
        CURRENT_TURN.set(self.turn)
        mark_tasks()
        item_codec = self._method.result
        assert item_codec is not None
        try:
            async with aclosing(generator):
                await self._may_produce  # until the first fetch
                async for item in generator:
                    if self._is_closed:  # `close` has cancelled this task, but the generator has swallowed that
                        break
                    if transaction_of(self._context) is not None:
                        raise StateError(
                            f"{self._method.full_name} yields inside a transaction, so a slow reader would block all "
                            "writes of the grain. The transaction was rolled back. Yield after the block"
                        )
                    try:
                        payload = item_codec.pack(item)
                    except SerializationError as error:
                        error.outcome = Outcome.RAN
                        self._final_error = error
                        break
                    del item  # it may be a part of the state, which counts as held while anything refers to it
                    if (uses := self.turn.used_values) is not None and uses.has_read_generated_default:
                        await store_read_defaults(self.turn)
                    self._buffer.append(payload)
                    self._buffer_bytes += len(payload)
                    self._end_fetch_if_ready()
                    while len(self._buffer) >= ITEMS_MAX or self._buffer_bytes >= BYTES_MAX:
                        self._may_produce = self._context.system.loop.create_future()
                        await self._may_produce  # until a fetch takes items
            await check_saved(self.turn, self._final_error)
        except BaseException as error:
            await check_saved(self.turn, error)
            if isinstance(error, asyncio.CancelledError) and self._task.cancelling():
                raise  # this task itself was cancelled, not just something that the generator awaits
            self._final_error = method_error(self._context, self._method, error, has_response=self._is_closed)
        finally:
            release_values(self.turn)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            self._final_error = _lost(self._context)
        elif (error := task.exception()) is not None:
            self._final_error = _lost(self._context)
            self._context.stop_after(error)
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
        settle(self._may_produce)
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


def open_stream(context: TypedCell, method: GrainMethod, generator: AsyncGenerator[object], turn: Turn) -> object:
    source = StreamSource(context, method, generator, turn)
    pid = context.self
    return StreamOpened(source.id, pid.address, pid.id, pid.member_id)


def check_stream_count(context: TypedCell) -> None:
    if len(context.running_turns.streams) >= STREAMS_MAX:
        raise OverloadedError(f"{context.describe()} has {STREAMS_MAX} open streams")


def stream_message(context: TypedCell, message: StreamNext | StreamCancel, sender: Sender) -> None:
    """Handle a message from the caller that reads a stream.

    A `StreamNext` that expects a reply fetches the next items. Sent one-way, it is a keepalive: the reader is slow, but
    the stream must stay open.
    """
    source = context.running_turns.streams.get(message.stream)
    if isinstance(message, StreamCancel):
        if source is not None:
            source.close()
    elif isinstance(sender, ReplyTo):
        sender.begins()  # the request no longer counts as queued
        # The reply may wait for items, and the grain's lease may expire by then. `FencedReply` checks it again.
        if context.fence is not None and not isinstance(sender, FencedReply):
            sender = FencedReply(context, sender)
        if source is None:
            sender.fail(_lost(context))
        else:
            source.next(sender, max(0, message.wait_ms) / 1000)
    elif source is not None:
        source.keep_alive()


def _lost(context: TypedCell) -> StreamLostError:
    return StreamLostError(
        f"{context.describe()} has closed the stream: the grain was deactivated, its task was cancelled, or no "
        "reader fetched items for too long"
    )
