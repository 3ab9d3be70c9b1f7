"""The grain's side of a stream: runs the async generator, and handles the messages of its reader.

`dbgrains.core.grains.streams` describes the protocol. The generator runs interleaved with the turns of its grain, like
a `@reentrant` method, so the grain's attributes can change at each of its awaits and yields.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final

from dbgrains.actor.process import ReplyTo, Sender
from dbgrains.actor.reply import FencedReply
from dbgrains.core.activation.methods.failures import method_error
from dbgrains.core.activation.methods.saved_changes import check_saved, release_values, store_read_defaults
from dbgrains.core.activation.turns.open_transaction import transaction_of
from dbgrains.core.activation.turns.stream_source import StreamSource, stream_lost
from dbgrains.core.activation.turns.task_marker import mark_tasks
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.streams import StreamCancel, StreamNext, StreamOpened
from dbgrains.errors import DbgrainsError, Outcome, OverloadedError, SerializationError, StateError
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.method import GrainMethod

STREAMS_MAX: Final = 1_000


async def _produce(
    context: GrainCell, method: GrainMethod, generator: AsyncGenerator[object], source: StreamSource
) -> DbgrainsError | None:
    """Move the generator's items into the buffer of `source`.

    A failure is returned instead of raised, so that the reader gets it after the items that came before it.
    """
    turn, final_error = source.turn, None
    CURRENT_TURN.set(turn)
    mark_tasks()
    item_codec = method.result
    assert item_codec is not None
    try:
        async with aclosing(generator):
            await source.may_produce  # until the first fetch
            async for item in generator:
                if source.is_closed:  # `close` has cancelled this task, but the generator has swallowed that
                    break
                if transaction_of(context) is not None:
                    raise StateError(
                        f"{method.full_name} yields inside a transaction, so a slow reader would block all "
                        "writes of the grain. The transaction was rolled back. Yield after the block"
                    )
                try:
                    payload = item_codec.pack(item)
                except SerializationError as error:
                    error.outcome = Outcome.RAN
                    final_error = error
                    break
                del item  # it may be a part of the state, which counts as held while anything refers to it
                if (uses := turn.used_values) is not None and uses.has_read_generated_default:
                    await store_read_defaults(turn)
                await source.put(payload)
        await check_saved(turn, final_error)
    except BaseException as error:
        await check_saved(turn, error)
        if isinstance(error, asyncio.CancelledError) and source.is_cancelling:
            raise  # this task itself was cancelled, not just something that the generator awaits
        return method_error(context, method, error, has_response=source.is_closed)
    finally:
        release_values(turn)
    return final_error


def open_stream(context: GrainCell, method: GrainMethod, generator: AsyncGenerator[object], turn: Turn) -> object:
    source = StreamSource(turn, partial(_produce, context, method, generator))
    pid = context.self
    return StreamOpened(source.id, pid.address, pid.id, pid.member_id)


def check_stream_count(context: GrainCell) -> None:
    if len(context.running_turns.streams) >= STREAMS_MAX:
        raise OverloadedError(f"{context.describe()} has {STREAMS_MAX} open streams")


def stream_message(context: GrainCell, message: StreamNext | StreamCancel, sender: Sender) -> None:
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
            sender.fail(stream_lost(context))
        else:
            source.next(sender, max(0, message.wait_ms) / 1000)
    elif source is not None:
        source.keep_alive()
