"""RunningTurns: the interleaved turns, streams and deferred replies of an activation. `turn.py` has their records."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import msgspec

from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.process import Headers, Sender
from dbgrains.core.activation.one_way import OnewayLine
from dbgrains.core.activation.turns.effects import SharedEffects
from dbgrains.core.activation.turns.turn import Turn
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import Outcome, RequestCancelledError, RequestError
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.deferred_reply import DeferredReply
lazy from dbgrains.core.activation.turns.stream_source import StreamSource

_EMPTY: Final[Any] = frozenset()
_NO_STREAMS: Final[Any] = frozendict()
"""Shared empty collections. Most activations never need their own, so those are allocated on first use."""


class RunningTurns(msgspec.Struct, eq=False):
    """The interleaved turns, open streams and deferred replies of one activation, and the calls that wait for them. At
    most one turn *holds the mailbox*, so that queued messages wait for it. All others are *interleaved*: they run
    concurrently with it.

    An idle activation has no such object. `GrainCell.running_turns` creates it, and `drop_if_unused` removes it again.
    So keep a reference across an `await` only while one of its fields records your work.

    Whatever ends a turn must `notify`, because calls and deactivation wait for that in `wait_for_change`.
    """

    context: "GrainCell"
    interleaved: set[Turn] = _EMPTY
    """The methods and streams that run concurrently with the mailbox."""
    interleaved_methods: set[Turn] = _EMPTY
    """The part of `interleaved` that deactivation cancels. Streams are closed instead."""
    shared_effects: SharedEffects | None = None
    """Created when a background task first has an effect during an interleaved turn."""
    waiting_count: int = 0
    """The number of calls that have left the mailbox and wait for conflicting turns to end."""
    has_unstarted_method: bool = False
    """True if an interleaved call was admitted during the last mailbox turn, and must start before the next."""
    has_queued_reentrant: bool = False
    """True if the mailbox may contain a `@reentrant` call."""
    one_way_line: OnewayLine | None = None
    pending_commit: Callable[[Headers | None], Awaitable[None]] | None = None
    """If set, it is awaited before a method starts. State sets it while a write with outbox calls is in doubt."""
    replacement: asyncio.Event | None = None
    """If set, calls that may change state wait for it. State sets it while a write would overwrite their changes."""
    streams: "dict[int, StreamSource]" = _NO_STREAMS
    deferred: "set[DeferredReply]" = _EMPTY
    changed: asyncio.Future[None] | None = None
    """Completes when a turn ends. None unless a task is in `wait_for_change`."""
    is_finishing: bool = False
    """True while deactivation waits for the interleaved turns."""

    def drop_if_unused(self) -> None:
        """Remove this object from its activation if nothing is in progress, so that an idle grain stays small."""
        if self.is_busy or self.waiting_count or self.pending_commit or self.replacement or self.is_finishing:
            return
        context = self.context
        concerns_queued_calls = self.has_unstarted_method or (self.has_queued_reentrant and context.box)
        if not concerns_queued_calls and self.one_way_line is None and context._running_turns is self:
            context._running_turns = None

    async def wait_for_replacements(self) -> None:
        """Wait until no `replacement` is set. The next one may be on a new object, if this one was dropped."""
        while (turns := self.context._running_turns) is not None and turns.replacement is not None:
            await turns.replacement.wait()

    @property
    def is_busy(self) -> bool:
        """True if anything is in progress outside the mailbox."""
        return bool(self.interleaved or self.interleaved_methods or self.streams or self.deferred)

    @property
    def callers(self) -> Iterator[Sender]:
        """The callers of interleaved methods and of deferred replies."""
        yield from (turn.caller for turn in self.interleaved_methods)
        yield from (later.sender for later in self.deferred)

    # --- starting and ending turns --------------------------------------------------------------------------

    def begin_interleaved(
        self, call: CallMessage, headers: Headers | None, mode: TurnMode, caller: Sender = None
    ) -> Turn:
        """Record the start of an interleaved turn. Call `end_interleaved` when it ends."""
        turn = Turn(self.context, call.method.name, mode, headers, caller, call)
        turn.shared_before = 0 if self.shared_effects is None else self.shared_effects.effects
        turn.began_at = self.context.system.coarse.now
        self.interleaved = self.interleaved or set()
        self.interleaved.add(turn)
        return turn

    def add_method(self, turn: Turn) -> None:
        """Register an interleaved turn as a method that a worker runs, so that deactivation can cancel it."""
        self.interleaved_methods = self.interleaved_methods or set()
        self.interleaved_methods.add(turn)

    def end_interleaved(self, turn: Turn) -> None:
        turn.is_over = True
        turn.message = None  # a background task keeps its turn alive, and must not keep the arguments too
        if self.interleaved_methods:
            self.interleaved_methods.discard(turn)
        if self.interleaved:
            self.interleaved.discard(turn)
        self._call_ended(turn.headers)

    def _call_ended(self, headers: Headers | None) -> None:
        is_self_call = type(headers) is FencedHeaders and headers.cell is self.context
        if not is_self_call:  # a grain must not keep itself from becoming idle
            self.context.note_use()
        self.notify()
        self.drop_if_unused()

    def add_stream(self, stream: StreamSource) -> None:
        self.streams = self.streams or {}
        self.streams[stream.id] = stream

    def end_stream(self, stream: StreamSource) -> None:
        if self.streams:
            self.streams.pop(stream.id, None)
        self._call_ended(stream.turn.headers)

    def add_deferred(self, reply: DeferredReply) -> None:
        self.deferred = self.deferred or set()
        self.deferred.add(reply)

    def take_deferred(self, reply: DeferredReply) -> bool:
        """Unregister a reply that is being sent. Returns False if it was already sent."""
        if reply not in self.deferred:
            return False
        self.deferred.discard(reply)
        self._call_ended(reply.headers)
        return True

    # --- waiting for turns to end ---------------------------------------------------------------------------

    def notify(self) -> None:
        """Wake the tasks in `wait_for_change`."""
        changed, self.changed = self.changed, None
        if changed is not None:
            changed.set_result(None)

    async def wait_for_change(self) -> None:
        if self.changed is None:
            self.changed = asyncio.get_running_loop().create_future()
        await asyncio.wait((self.changed,))

    # --- deactivation ---------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Close the streams, wait for the interleaved turns, and fail the calls that still have no response.

        Deferred replies fail last, because a running method may still send them.
        """
        self.is_finishing = True
        for stream in list(self.streams.values()):
            stream.close()
        while self.interleaved:
            await self.wait_for_change()
        self.is_finishing = False
        for reply in list(self.deferred):
            text = f"{self.context.describe()} stopped before it responded"
            reply.fail(RequestCancelledError(text, outcome=Outcome.MAY_HAVE_RUN))

    def cancel_interleaved(self, error: RequestError) -> None:
        """Cancel the interleaved methods, whose callers get `error`.

        If `finish` waits although no method is left, closed streams are ignoring their cancellation. Abandon them.
        """
        if self.interleaved_methods:
            for turn in list(self.interleaved_methods):
                turn.cancel(error)
        elif self.is_finishing:
            for turn in list(self.interleaved):
                self.end_interleaved(turn)

    def abandon(self, error: Callable[[], RequestError]) -> None:
        """Cancel everything, and fail all waiting callers without waiting for their methods to end."""
        for turn in list(self.interleaved_methods):
            turn.cancel(error())
            turn.respond(error())  # now, because the method may ignore its cancellation
            turn.caller = None  # so that it cannot respond a second time
        self.interleaved_methods = _EMPTY
        for deferred in list(self.deferred):
            deferred.fail(error())
        for stream in list(self.streams.values()):
            stream.close()
        self.interleaved = _EMPTY  # the turns of both methods and streams
        self.notify()
