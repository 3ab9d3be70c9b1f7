"""The turns of one activation that have begun and not ended, and the chain of calls that each of them belongs to.

Most turns are taken from the mailbox, one after the other. An *interleaved* turn runs beside them: a method that may
interleave (`interleaving` has the rules), a stream, or a call that the activation itself waits for. `RunningTurns`
knows them all; start reading there. An activation gets this object when it first needs it, so that idle grains don't
pay for it.

The caller of a method usually gets what the method returns, when it has ended. Two kinds of calls differ: a one-way
call is answered when it is accepted (`one_way`), and a method with a `_reenter` form answers at any time
(`DeferredReply`).

A *call chain* tells which turns wait for a call. `CURRENT_TURN` names the turn that runs; tasks that it starts inherit
that. When the turn calls another grain, the call carries in a header all calls that wait for it, oldest first: those
that the turn's own call came with, and itself. A grain that finds there a call which one of its own turns has made, and
which has not ended, knows that the new call would wait for itself. Only the latest `CALLS_MAX` calls are carried: a
cycle through more grains than that ends at its deadline.

A turn also knows until when its caller waits (`waits_until`): the calls that it makes get no more time than that. The
turn in which a grain starts has the callers that wait for the start. After its caller has given up, a turn gets one
grace period to finish or clean up (`grace_deadline`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, TypeGuard

import msgspec

from dbgrains.activation.call_chain import calls_made_by, chain_entries, short_name, waits_for_any
from dbgrains.activation.effects import SharedEffects
from dbgrains.actor.fence import GatedHeaders
from dbgrains.actor.process import CHAIN_HEADER, Headers, ReplyTo, Sender
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.actor.status import RUNNING
from dbgrains.errors import (
    ActorFailedError,
    DbgrainsError,
    Outcome,
    RequestCancelledError,
    RequestError,
)
from dbgrains.grains.method import GrainMethod, InvalidValue
from dbgrains.grains.reentrancy import TurnMode
from dbgrains.util.clock import SWEEP_S

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell, TypedCell
    from dbgrains.activation.job_attempt import JobAttempt
    from dbgrains.activation.one_way import OnewayLine
    from dbgrains.activation.streams import StreamSource


_EMPTY: Final[Any] = frozenset()
_NO_STREAMS: Final[Any] = MappingProxyType({})
"""Shared by all activations, most of which never have a member of either; the first member makes a set of its own."""


class RunningTurns:
    """The running turns of one activation, its open streams, and the replies that it still owes."""

    __slots__ = (
        "_chain_id",
        "_entries",
        "_number",
        "changed",
        "context",
        "deferred",
        "has_queued_reentrant",
        "has_unstarted_method",
        "interleaved",
        "interleaved_methods",
        "is_finishing",
        "mailbox_turn",
        "middleware_mark",
        "one_way_line",
        "pending_commit",
        "shared_effects",
        "streams",
        "waiting_count",
    )

    def __init__(self, context: TypedCell) -> None:
        self.context = context
        self._number = 0
        self._chain_id = ""
        self._entries = ("", "")
        self.mailbox_turn: Turn | None = None
        """The method that runs in a turn of the mailbox, if it may wait."""
        self.middleware_mark: object = None
        """Stands for the last turn of the mailbox that has begun with middleware."""
        self.interleaved: set[Turn] = _EMPTY
        """The turns beside the mailbox: of methods and of streams."""
        self.interleaved_methods: set[InterleavedTurn] = _EMPTY
        self.shared_effects: SharedEffects | None = None
        """Made when a task of no turn first does something beside an interleaved turn."""
        self.waiting_count = 0
        """Calls that were taken from the mailbox and wait until other turns have ended."""
        self.has_unstarted_method = False
        """True if a call was let in beside the last turn of the mailbox. The next turn lets it begin first."""
        self.has_queued_reentrant = False
        """True if a `@reentrant` call may lie in the mailbox."""
        self.one_way_line: OnewayLine | None = None
        self.pending_commit: Callable[[Headers | None], Awaitable[None]] | None = None
        """Awaited before a method starts, while the outcome of a write that stores calls is unknown."""
        self.streams: dict[int, StreamSource] = _NO_STREAMS
        self.deferred: set[DeferredReply] = _EMPTY
        self.changed: asyncio.Future[None] | None = None
        """Done when a turn ends. None while nothing waits for that: see `wait_for_change`."""
        self.is_finishing = False
        """The activation stops as soon as its interleaved turns have ended."""

    @property
    def chain_id(self) -> str:
        """Random name of this activation in call chains."""
        if not self._chain_id:
            self._chain_id = f"{self.context.system.random.getrandbits(64):x}"
        return self._chain_id

    def entries_of(self, method: str) -> str:
        """The beginning of the entries in call chains for the calls that `method` makes; kept for the next ones."""
        known, entries = self._entries
        if known is not method:
            entries = chain_entries(short_name(self.context.kind, self.context.identity), method, self.chain_id)
            self._entries = (method, entries)
        return entries

    @property
    def has_methods_under_way(self) -> bool:
        return bool(self.mailbox_turn or self.interleaved or self.waiting_count)

    @property
    def is_busy(self) -> bool:
        """True if anything goes on beside the mailbox."""
        return bool(self.interleaved or self.interleaved_methods or self.streams or self.deferred)

    @property
    def callers(self) -> Iterator[Sender]:
        """The callers of the methods that run beside the mailbox, or answer after their turns."""
        yield from (method.sender for method in self.interleaved_methods)
        yield from (later.sender for later in self.deferred)

    def next_number(self) -> int:
        """Number a call or a stream: unique within the activation."""
        self._number += 1
        return self._number

    # --- turns begin and end ------------------------------------------------------------------------------

    def begin_interleaved(
        self, method: GrainMethod, headers: Headers | None, mode: TurnMode, caller: Sender = None
    ) -> Turn:
        """Begin a turn beside the mailbox; `end_interleaved` ends it. `caller` waits for its end."""
        turn = Turn(self, self.context, method.name, mode, headers, caller)
        turn.shared_before = 0 if self.shared_effects is None else self.shared_effects.effects
        turn.began_at = self.context.system.coarse.now
        self.interleaved = self.interleaved or set()
        self.interleaved.add(turn)
        return turn

    def end_interleaved(self, turn: Turn) -> None:
        turn.is_over = True
        if self.interleaved:
            self.interleaved.discard(turn)
        self.notify(is_use=self._has_other_caller(turn))

    def _has_other_caller(self, turn: Turn | DeferredReply) -> bool:
        """False if the grain has called itself."""
        return type(turn.headers) is not GatedHeaders or turn.headers.cell is not self.context

    def add_method(self, method: InterleavedTurn) -> None:
        self.interleaved_methods = self.interleaved_methods or set()
        self.interleaved_methods.add(method)

    def end_method(self, method: InterleavedTurn) -> None:
        if self.interleaved_methods:
            self.interleaved_methods.discard(method)
        self.end_interleaved(method.turn)

    def add_stream(self, stream: StreamSource) -> None:
        self.streams = self.streams or {}
        self.streams[stream.id] = stream

    def end_stream(self, stream: StreamSource) -> None:
        if self.streams:
            self.streams.pop(stream.id, None)
        self.notify(is_use=self._has_other_caller(stream.turn))

    def add_deferred(self, reply: DeferredReply) -> None:
        self.deferred = self.deferred or set()
        self.deferred.add(reply)

    def take_deferred(self, reply: DeferredReply) -> bool:
        """Forget a reply that is given now. False when it was given before."""
        if reply not in self.deferred:
            return False
        self.deferred.discard(reply)
        self.notify(is_use=self._has_other_caller(reply))
        return True

    # --- waiting for turns to end ---------------------------------------------------------------------------

    def for_admission(self, headers: Headers | None) -> tuple[dict[int, TurnMode], list[int]]:
        """The running turns as `admit` wants them: their modes by number, and which wait for a call with `headers`."""
        turns = list(self.interleaved) if self.mailbox_turn is None else [*self.interleaved, self.mailbox_turn]
        calls = calls_made_by(self.chain_id, headers)
        waiting = [number for number, turn in enumerate(turns) if waits_for_any(turn, calls)] if calls else []
        return {number: turn.mode for number, turn in enumerate(turns)}, waiting

    def notify(self, *, is_use: bool = False) -> None:
        """Note that a turn has ended, so that calls that wait look again.

        `is_use`: a caller has used the activation until now, beside its mailbox.
        """
        if is_use:
            self.context.note_use()
        changed, self.changed = self.changed, None
        if changed is not None:
            changed.set_result(None)

    async def wait_for_change(self) -> None:
        if self.changed is None:
            self.changed = asyncio.get_running_loop().create_future()
        await asyncio.wait((self.changed,))

    # --- the activation ends ----------------------------------------------------------------------------------

    def cancel_methods(self, error: RequestError) -> bool:
        """Cancel the interleaved methods; their callers get `error`. False when there are none."""
        for method in list(self.interleaved_methods):
            method.cancel(error)
        return bool(self.interleaved_methods)

    def abandon(self, error: Callable[[], RequestError]) -> None:
        """Give up everything at once: each caller that still waits gets an error of its own."""
        for method in list(self.interleaved_methods):
            method.cancel(error())
            method.answer(error())
        self.interleaved_methods = _EMPTY
        for deferred in list(self.deferred):
            deferred.fail(error())
        for stream in list(self.streams.values()):
            stream.close()
        self.interleaved = _EMPTY
        self.notify()


class Turn(msgspec.Struct, eq=False):
    """A turn of a method or stream, from its beginning to its end. A Struct, because so many are made."""

    owner: RunningTurns
    cell: TypedCell
    method: str
    mode: TurnMode
    headers: Headers | None
    caller: Sender = None
    """Waits for the end of an interleaved turn. The cell itself knows the caller of a turn of the mailbox."""
    calls: dict[int, object] | None = None
    """The calls that the turn has made and that have not ended: their receivers, by number."""
    is_over: bool = False
    began_at: float = 0.0
    """Time at which an interleaved turn began, on the coarse clock. For a turn of the mailbox the cell's `last_used`
    says it."""
    effects: int = 0
    """See the module `effects`, also for `failed_in`."""
    failed_in: object = None
    shared_before: int | None = None
    """The count of `SharedEffects` when an interleaved turn began."""
    open_steps: int = 0
    """Number of atomic steps that the turn is in."""
    used_values: dict[Any, tuple[object, int, int]] | None = None
    """For each state value that the turn has used: the object, and the value's counts of rollbacks and saves then."""
    is_acknowledged: bool = False
    """True once an atomic step has stored that the call of a reminder or an outbox is done."""
    later: DeferredReply | None = None
    """The answer of a method with a `_reenter` form."""
    grace_until: float | None = None
    """See `grace_deadline`."""
    job: JobAttempt | None = None
    """Set if an outbox has called the method."""

    @property
    def cause(self) -> str | None:
        return None if self.headers is None else self.headers.get(CHAIN_HEADER)

    @property
    def shares_effects(self) -> bool:
        shared = self.owner.shared_effects
        return shared is not None and self.shared_before is not None and shared.effects > self.shared_before

    @property
    def waits_until(self) -> float | None:
        """Time at which the turn's caller gives up: see `ReplyTo.waits_until`. A job's queue never does."""
        return deadline_of(self._sender) if self.job is None else None

    @property
    def has_lost_caller(self) -> bool:
        """True if the turn's caller gave up before it had an answer."""
        until = self.waits_until
        if until is None:
            return False
        now = self.cell._system.now()
        if until <= now:  # callers look at their deadlines once in `SWEEP_S`, and are to hear of those
            return until + 2 * SWEEP_S <= now
        return getattr(self._sender, "abandoned", False)

    @property
    def _sender(self) -> Sender:
        return self.cell._sender if self is self.owner.mailbox_turn else self.caller

    def next_number(self) -> int:
        """Number a call that the turn makes."""
        if self.job is not None:
            self.job.check_not_suspended()
        return self.owner.next_number()

    def entry(self, number: int) -> str:
        """Write one of the turn's calls for a call chain."""
        return f"{self.owner.entries_of(self.method)}{number}"


class InterleavedTurn:
    """A method that runs beside the mailbox, and its caller.

    A worker waits for the method as for any other turn (this class has what workers want of a `Runnable`), but the cell
    goes on meanwhile.
    """

    __slots__ = ("_context", "_error", "is_over", "sender", "turn")

    def __init__(self, context: TypedCell, turn: Turn, sender: Sender) -> None:
        self._context = context
        self._error: RequestError | None = None
        self.turn = turn
        self.sender = sender
        """Gets the answer; None for one-way calls."""
        self.is_over = False

    def drain(self) -> Waiting | None:
        """Tell the worker that no further turn follows this one."""
        return None

    def resume(self, result: Any, error: BaseException | None) -> None:
        """End the turn; called by the worker.

        `result` is the answer, or the error that the method raised. `error` ended the method from outside.
        """
        if error is None:
            self.answer(result)
        elif isinstance(error, asyncio.CancelledError):
            cancelled = f"{self.turn.method} of {self._context.describe()} was cancelled while it ran"
            self.answer(self._error or RequestCancelledError(cancelled, outcome=Outcome.MAY_HAVE_RUN))
        else:
            interrupted = f"{self.turn.method} of {self._context.describe()} was interrupted by {type(error).__name__}"
            self.answer(RequestCancelledError(interrupted, outcome=Outcome.MAY_HAVE_RUN))
            self._context.stop_after(error)
        self.end()

    def end(self) -> None:
        self._context.running_turns.end_method(self)

    def answer(self, result: Any) -> None:
        """Answer the caller. Only the first answer counts."""
        if self.is_over:
            return
        self.is_over = True
        if isinstance(self.sender, ReplyTo):
            if isinstance(result, DbgrainsError):
                self.sender.fail(result)
            else:
                self.sender.reply(result)

    def cancel(self, error: RequestError) -> None:
        """Cancel the method where it waits; the caller gets `error`."""
        self._error = error
        self._context.system.workers.cancel_turn(self)


class DeferredReply:
    """The reply to a call whose method answers by `respond` or `on_error`, in its turn or any time later."""

    __slots__ = ("_context", "_method", "_sender", "headers")

    def __init__(self, context: TypedCell, method: GrainMethod, sender: Sender, headers: Headers | None) -> None:
        self.headers = headers
        self._context = context
        self._method = method
        self._sender = sender
        context.running_turns.add_deferred(self)

    @property
    def sender(self) -> Sender:
        return self._sender

    @property
    def is_oneway(self) -> bool:
        return self._method.oneway

    def respond(self, value: Any = None) -> None:
        """Answer with `value`. Only the first answer counts."""
        if not self._context.running_turns.take_deferred(self):
            return
        try:
            reply = self._method.reply(value)
        except InvalidValue as invalid:
            self._send_error(invalid.error)
        else:
            if isinstance(self._sender, ReplyTo):
                self._sender.reply(reply)

    def on_error(self, error: BaseException | str) -> None:
        """Answer with an error: an exception, or the text of one."""
        if self._context.running_turns.take_deferred(self):
            exception = error if isinstance(error, BaseException) else RuntimeError(error)
            failed = self._context.method_error(self._method, exception)
            if isinstance(failed, ActorFailedError):
                failed.forbid_retry()  # the work may have gone on outside of the turn, where its effects are not seen
            self._send_error(failed)
        elif isinstance(error, Exception):  # it has answered, so only the log can tell
            self._context.method_error(self._method, error, is_answered=True)

    def fail(self, error: DbgrainsError) -> None:
        """Answer with `error`, because the activation ends before the method has answered."""
        if self._context.running_turns.take_deferred(self):
            if self.is_oneway:
                self._context.warn_of_cancelled(self._method)
            self._send_error(error)

    def _send_error(self, error: DbgrainsError) -> None:
        if isinstance(self._sender, ReplyTo):
            self._sender.fail(error)


# --- message turns ----------------------------------------------------------------------------------------------


class MessageTurn:
    """A turn about a message that is no call of a method, made when it is first needed.

    Most turns of plain actors need none, so their cells keep no record of turns. The headers of the current message
    mark the turn instead: the cell puts `TurnHeaders` in their place, and drops them when the turn ends.
    """

    __slots__ = ("_entries", "_made", "calls", "cell", "chain_id", "effects", "failed_in", "grace_until", "headers")
    job: JobAttempt | None = None

    def __init__(self, cell: GrainCell, headers: Headers) -> None:
        self.cell = cell
        self.headers = headers
        self.chain_id = self._entries = ""  # until the first call
        self.calls: dict[int, object] | None = None
        self._made = 0
        self.effects = 0
        self.failed_in: object = None
        self.grace_until: float | None = None

    @property
    def is_over(self) -> bool:
        """True if the cell handles another message by now, or none."""
        return self.cell._headers is not self.headers

    @property
    def shares_effects(self) -> bool:
        """False: tasks of no turn count for a turn of the mailbox directly."""
        return False

    @property
    def cause(self) -> str | None:
        """The call chains that the message came with. For the start or the end of a grain: those that wait for it."""
        step = self.cell.transition
        return self.headers.get(CHAIN_HEADER) if step is None else step.call_chains

    @property
    def waits_until(self) -> float | None:
        """Time at which the last caller gives up: see `ReplyTo.waits_until`."""
        step = self.cell.transition
        return deadline_of(self.cell._sender) if step is None else step.waits_until

    def next_number(self) -> int:
        if not self._made:
            cell = self.cell
            self.chain_id = f"{cell.system.random.getrandbits(64):x}"
            self._entries = chain_entries(
                short_name(cell.kind, cell.identity), cell.name_of(cell.message), self.chain_id
            )
        self._made += 1
        return self._made

    def entry(self, number: int) -> str:
        return f"{self._entries}{number}"


class TurnHeaders(dict[str, str]):
    """The headers of a message, with its turn."""

    __slots__ = ("original", "turn")
    turn: MessageTurn
    original: Headers | None

    @classmethod
    def of(cls, cell: GrainCell, headers: Headers | None) -> TurnHeaders:
        """`headers` of the current turn of `cell`, with the turn: made once per turn."""
        if isinstance(headers, TurnHeaders) and headers.turn.cell is cell:
            return headers
        made = cls(headers or {})
        made.turn = MessageTurn(cell, made)
        made.original = original_of(headers)
        return made


def original_of(headers: Headers | None) -> Headers | None:
    """The object that came with a message, before any turn had marked it."""
    return headers.original if type(headers) is TurnHeaders else headers


def is_marked(cell: GrainCell, headers: Headers | None) -> TypeGuard[TurnHeaders]:
    """True if `headers` name a turn of `cell`. An actor may pass headers on: then they name a turn of that actor."""
    return type(headers) is TurnHeaders and headers.turn.cell is cell


CURRENT_TURN: ContextVar[Turn | MessageTurn | None] = ContextVar("dbgrains_turn", default=None)


def deadline_of(sender: Sender) -> float | None:
    """Time at which the caller of a turn gives up: see `ReplyTo.waits_until`."""
    return sender.waits_until if isinstance(sender, ReplyTo) else None


def running_turn(context: Any) -> Turn | MessageTurn | None:
    """The turn that is responsible for the effects of the running code. In a task of no turn it is the mailbox's."""
    turn = CURRENT_TURN.get()
    return turn if turn is not None and not turn.is_over else mailbox_turn(context) or turn


def responsible_turns(context: Any) -> Collection[Turn | MessageTurn | SharedEffects]:
    """The turns for which the effects of the running code count.

    A task that belongs to no turn, such as a worker of the grain, may work for any of them. Its effects count for the
    turn of the mailbox, and through `SharedEffects` for all interleaved turns.
    """
    turn, turns = running_turn(context), getattr(context, "_running_turns", None)
    found = () if turn is None else (turn,)
    if turns is None or not turns.interleaved or (turn is not None and turn is CURRENT_TURN.get() and not turn.is_over):
        return found
    if context._status & RUNNING and not context._is_background_task:  # in a turn of the mailbox that has no record
        return found
    turns.shared_effects = turns.shared_effects or SharedEffects()
    return (*found, turns.shared_effects)


def method_turn(context: Any) -> Turn | None:
    """The turn of the running code, if it is that of a method of this activation and has not ended."""
    turn = CURRENT_TURN.get()
    return turn if type(turn) is Turn and turn.cell is context and not turn.is_over else None


def mailbox_turn(context: Any) -> Turn | MessageTurn | None:
    """The turn that holds the mailbox of an activation. None between turns, and for other contexts."""
    if not hasattr(context, "_running_turns") or not context._status & RUNNING:
        return None
    turns: RunningTurns | None = context._running_turns
    if turns is not None and turns.mailbox_turn is not None:
        return turns.mailbox_turn
    context._headers = headers = TurnHeaders.of(context, context._headers)
    return headers.turn


def waits_for(cell: GrainCell, headers: Any, call_headers: Headers) -> bool:
    """True if the turn of `cell` that has `headers` waits for the call that has `call_headers`."""
    if not is_marked(cell, headers):
        return False
    return waits_for_any(headers.turn, calls_made_by(headers.turn.chain_id, call_headers))
