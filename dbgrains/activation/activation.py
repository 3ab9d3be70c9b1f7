"""GrainCell: one activation of a grain. It is also the `context` that the grain's code sees.

`GrainCell` is an actor's cell that knows its identity, its fencing token and the activator that started it. Kinds that
are made from `Props` use it as it is. It differs from a plain actor at three points: it tells the activator when it has
started, begins to stop and has stopped; a failed start ends it instead of being retried, because the callers that wait
for it must hear of the failure; and messages that still wait when it stops go to the next activation instead of being
refused. Its id is computed, not stored: a member may hold a million activations.

`TypedCell` is the activation of a grain with methods, written by hand or generated. Start reading at `post_user`, where
each call arrives. Most calls go on to the mailbox, and from there to the grain's actor (`actor`). When another turn
already runs and may wait, a call is looked at before it would queue behind that turn: `interleaving` decides whether it
may run beside it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from dbgrains.activation.call_chain import begin_call, call_name, calls_in
from dbgrains.activation.effects import Operation, has_effects, record_effect
from dbgrains.activation.failures import check_failed, fail_call, grain_error
from dbgrains.activation.interleaving import start_queued_reentrant, try_interleave, try_reentrant
from dbgrains.activation.job_attempt import OUTBOX_HEADER
from dbgrains.activation.one_way import SENT_ON_HEADER, OnewayLine, OnewaySender, OwnLine
from dbgrains.activation.streams import stream_message
from dbgrains.activation.turn import (
    CURRENT_TURN,
    RunningTurns,
    Turn,
    mailbox_turn,
    method_turn,
    responsible_turns,
)
from dbgrains.actor.actor_cell import ActorCell
from dbgrains.actor.fence import with_header
from dbgrains.actor.mailbox import NO_HEADERS, Mailbox, Queued, WaitingMailbox
from dbgrains.actor.mailbox.backpressure import Place
from dbgrains.actor.mailbox.batching import BatchReply
from dbgrains.actor.messages import STARTED, Lifecycle, Started, Stopped, Stopping
from dbgrains.actor.pid import PID
from dbgrains.actor.process import (
    FOLLOW_UP,
    OWN_MESSAGE_HEADER,
    SELF_LOOP,
    Headers,
    ReplyTo,
    Sender,
    passed_on,
)
from dbgrains.actor.propagation import queued
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.actor.status import APPLIED, APPLIED_IN_METHOD, ENDED, MAY_WAIT, RUNNING, STOPPED
from dbgrains.errors import (
    ActorFailedError,
    CallCycleError,
    ConfigError,
    Outcome,
    QueueTimeoutError,
    RequestCancelledError,
    RequestError,
)
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER
from dbgrains.grains.method import CallMessage
from dbgrains.grains.reentrancy import TurnMode
from dbgrains.grains.streams import StreamCancel, StreamNext
from dbgrains.model.identity import ClusterIdentity, key_form
from dbgrains.util.awaitables import is_awaitable

if TYPE_CHECKING:
    from dbgrains.activation.hosted_kind import HostedKind, PendingActivation
    from dbgrains.activation.protocols import ActivationClient, Catalog
    from dbgrains.actor.context import CapturedContext
    from dbgrains.actor.fence import Gate
    from dbgrains.actor.future import Future
    from dbgrains.actor.props import Props, ReceiveMiddleware
    from dbgrains.grains.context import TypedGrain
    from dbgrains.grains.kind import ClusterKind
    from dbgrains.interfaces.plugins import Granted

G = TypeVar("G", bound="TypedGrain")

_HOOKS: Final[dict[type, str]] = {Started: "on_started", Stopping: "on_stopping", Stopped: "on_stopped"}
"""Names of the turns that are no calls, for call chains."""


class GrainCell(ActorCell):
    """An activation. Its grain knows it as `context`."""

    __slots__ = ("_activator", "_running_turns", "created_at", "hosted", "identity", "token")

    _message_turn: Turn | None  # pyright: ignore[reportIncompatibleVariableOverride]

    def __init__(self, activator: Catalog, hosted: HostedKind, identity: str, granted: Granted) -> None:
        # Set first: the watchdog reads `describe()` from another thread, at any moment.
        self.hosted = hosted
        self.identity = identity
        self._activator = activator
        self._running_turns: RunningTurns | None = None
        """Turns of a `TypedCell`. Kept here because a constructor more would take a good part of a start."""
        self.token = granted.token
        """The fencing token of this activation: larger than that of every earlier activation of the identity.
        Write it beside your own data, and refuse writes with a smaller one."""
        gate = granted.gate
        super().__init__(activator.system, hosted.props, gate=None if gate is None else gate_for(hosted.kind, gate))
        self.created_at = self.last_used
        """Time on the system's coarse clock."""
        if identity in hosted.starts_without_turn:
            self._rare_state()  # so that `_note_message` is called before each turn

    # --- for the grain -----------------------------------------------------------------------

    @property
    def id(self) -> str:
        return f"@grain/{key_form(self.hosted.name, self.identity)}"

    @property
    def kind(self) -> str:
        """Name of the grain's kind."""
        return self.hosted.name

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """Kind and identity."""
        return ClusterIdentity(self.hosted.name, self.identity)

    @property
    def is_loading(self) -> bool:
        """True while the states of the grain are loaded, so that its own code has not begun."""
        return getattr(self._actor, "is_loading", False)

    @property
    def fence_deadline(self) -> float:
        """Time until which this activation may act, in `clock.boottime` seconds; infinite without a lease.

        It moves forward with each renewal, so read it again before each effect.
        """
        return float("inf") if self.gate is None else self.gate.valid_until

    @property
    def outbox(self) -> Any:
        """The outbox of this grain."""
        return self._activator.requests_of(self).own_outbox()

    @property
    def cluster(self) -> ActivationClient:
        """The cluster, for requests in this activation's name: refused once it may not act any more."""
        self.current_turn()  # marks the turn, for tasks that are started with this cluster
        return self._activator.requests_of(self)

    def grain(
        self, cls: type[G], identity: str, *, timeout: float | None = None, idempotency_key: str | None = None
    ) -> G:
        """Another grain, to be called in this activation's name. See `Cluster.grain`."""
        return self.cluster.grain(cls, identity, timeout=timeout, idempotency_key=idempotency_key)

    def change_gate(self, gate: Gate | None) -> None:
        """Change to the gate of another lease era, as strictly as the kind wants it."""
        super().change_gate(gate_for(self.hosted.kind, gate))

    def deactivate(self) -> None:
        """End this activation after the current turn. What waits goes to the next activation.

        In the Started turn that is a failed start: callers get ActivationFailedError.
        """
        self._activator.starting.cell_ends_itself(self)
        self._activator.passivate(self)

    def only_waiting(self) -> AbstractContextManager[None]:
        """See `ActivationStopper.only_waiting`. For the kinds that come with the package."""
        return self._activator.stopping.only_waiting()

    def reenter_after(self, awaitable: Awaitable[Any], callback: Callable[[asyncio.Future[Any]], Any]) -> None:
        record_effect(responsible_turns(self))  # the effects of `awaitable` cannot be tracked
        self._schedule_callback(awaitable, callback)

    def _schedule_callback(self, awaitable: Awaitable[Any], callback: Callable[[asyncio.Future[Any]], Any]) -> None:
        turn = CURRENT_TURN.get()
        if self._system.propagation is not None:
            method = turn.method if turn is not None and turn.is_method else self.name_of(self._message)
            callback = self._system.propagation.resumed(self, method, callback)

        def run(done: asyncio.Future[Any]) -> Any:
            self._record_message_turn().effects += 1  # a retry would repeat the turn that scheduled the callback
            return self._run_callback(turn, callback, done)

        CURRENT_TURN.set(None)  # the turn does not await `awaitable`, so a task created for it is not part of the turn
        try:
            super().reenter_after(awaitable, run)
        finally:
            CURRENT_TURN.set(turn)

    def _run_callback(self, turn: Turn | None, callback: Callable[[Any], Any], done: object) -> Any:
        return callback(done)

    async def _request(self, target: PID, message: object, timeout: float | None, headers: Headers | None) -> Any:
        turn = self.current_turn()
        if turn is None:
            with Operation(responsible_turns(self)):
                return await super()._request(target, message, timeout, headers)
        own_s = self._system.config.request_timeout_s if timeout is None else timeout
        with begin_call(turn, own_s, headers, target) as call:
            if call.is_late:
                raise await call.refusal(str(target))
            return await super()._request(target, message, call.timeout, call.headers)

    def send(self, target: PID | ReplyTo, message: object, headers: Headers | None = None) -> None:
        super().send(target, message, headers)
        record_effect(responsible_turns(self))

    def _gated(self, target: PID | ReplyTo, headers: Headers | None) -> Headers | None:
        headers = super()._gated(target, headers)
        if target is self._pid and (self._system.in_turn or not self._system.in_timer):  # not sent by a timer
            works_for_itself = self._rare is not None and self._rare.idle_since is not None
            return with_header(headers, OWN_MESSAGE_HEADER, SELF_LOOP if works_for_itself else FOLLOW_UP)
        return headers

    def _spawn(self, props: Props, name: str) -> PID:
        record_effect(responsible_turns(self))  # what the child does is not seen
        return super()._spawn(props, name)

    def _timer_started(self) -> None:
        record_effect(responsible_turns(self))

    async def _send_wait(self, target: PID, message: object, timeout: float | None) -> None:
        with Operation(responsible_turns(self)):
            await super()._send_wait(target, message, timeout)

    def request(self, target: PID, message: object, headers: Headers | None = None) -> None:
        with Operation(responsible_turns(self)):
            super().request(target, message, headers)

    def forward(self, target: PID) -> None:
        with Operation(responsible_turns(self)):
            super().forward(target)

    def request_future(
        self, target: PID, message: object, timeout: float | None = None, *, headers: Headers | None = None
    ) -> Future:
        with Operation(responsible_turns(self)):
            return super().request_future(target, message, timeout, headers=headers)

    def cluster_request_reenter(
        self,
        identity: str,
        kind: str,
        message: object,
        callback: Callable[[Awaitable[Any]], Any],
        timeout: float | None = None,
    ) -> None:
        """Ask another grain, and handle its answer in a later turn: `callback` gets the finished request.

        Other messages are handled meanwhile. Await the argument (or call its `result()`) for the answer; an
        error is raised there.
        """
        self.reenter_after(self.cluster.request(identity, kind, message, timeout), callback)

    # --- calls that would wait for themselves ---------------------------------------------------------------

    @property
    def running_turns(self) -> RunningTurns:
        """The turns that have begun and not ended; made when first asked for."""
        turns = self._running_turns
        if turns is None:
            turns = self._running_turns = RunningTurns(self)
        return turns

    def current_turn(self) -> Turn | None:
        """The turn of this activation that the running code belongs to. None outside turns that can wait."""
        turn = CURRENT_TURN.get()
        if turn is not None and turn.cell is self and not turn.is_over:
            return turn
        if not (self._status & RUNNING and self._status & MAY_WAIT):
            return None
        task = self._system.workers.task_of(self)
        if task is not None and task is not asyncio.current_task():
            return None  # a background task, while the current turn waits
        turn = self._record_message_turn()
        CURRENT_TURN.set(turn)
        return turn

    def _record_message_turn(self) -> Turn:
        """Return the record of the current message's turn. It is created on first use, as most turns never need it."""
        turn = self._message_turn
        if turn is None:
            turns = self._running_turns or self.running_turns
            turn = self._message_turn = Turn(turns, self, self.name_of(self._message), None, self._headers)
        return turn

    def apply(self, captured: CapturedContext) -> None:
        super().apply(captured)
        if (turn := self._message_turn) is not None:
            turn.method, turn.headers = self.name_of(self._message), self._headers

    def name_of(self, message: object) -> str:
        return type(message).__name__

    @property
    def transition(self) -> PendingActivation | None:
        """The start or stop that runs in the current turn, with the calls that wait for it; None in other turns."""
        if not isinstance(self._message, Lifecycle):
            return None
        pending = self.hosted.pending.get(self.identity)
        return pending if pending is not None and pending.cell is self else None

    def waits_for(self, headers: Headers) -> bool:
        """True if any turn of this activation awaits the call with these headers."""
        turns = self._running_turns
        if turns is None:
            return False
        running = (self._message_turn, turns.mailbox_turn, *turns.interleaved)
        return any(turn is not None and turn.waits_for(headers) for turn in running)

    def mailbox_waits_for(self, headers: Headers, message: object = None) -> bool:
        """True if the turn that holds the mailbox awaits `message`, so that queueing it would deadlock."""
        if self._message_turn is not None and self._message_turn.waits_for(headers):
            return True
        turn = None if self._running_turns is None else self._running_turns.mailbox_turn
        # A method call may be able to interleave with the waiting method. `try_interleave` decides that.
        return turn is not None and not isinstance(message, CallMessage) and turn.waits_for(headers)

    def _queue(self, item: Queued) -> None:
        if self.hosted.pending and self._follows_leftovers(item[2]):
            self._activator.post_request(self.kind, self.identity, *item)
        else:
            super()._queue(item)

    def _follows_leftovers(self, headers: Headers | None) -> bool:
        """True if a new message must wait behind those that the last activation has left, and not in the mailbox."""
        return self.hosted.starts_with_leftovers(self) and getattr(headers, "cell", None) is not self

    async def post_user_waiting(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        """Post a message when there is room. Messages that wait for the start count as if they were in the mailbox."""
        while self._follows_leftovers(headers) and self._will_be_full():
            left_s = None if deadline is None else deadline - self._system.now()
            if left_s is not None and left_s <= 0:
                raise QueueTimeoutError(f"{self.describe()} had no room while it was starting; nothing was sent")
            await asyncio.wait((self.hosted.pending[self.identity].on_room(),), timeout=left_s)
        await super().post_user_waiting(message, sender, headers, deadline)

    def _will_be_full(self) -> bool:
        box = self._make_box()
        count = len(box) + len(self.hosted.pending[self.identity].parked)
        return isinstance(box, WaitingMailbox) and count >= box.capacity

    def _is_sender_limited(self, item: Queued) -> bool:
        """True for stored calls, accepted one-way calls and messages of topics. Their number has its own bound, and a
        refusal would lose them or change their order."""
        _, sender, headers, _ = item
        is_accepted = type(sender) is OnewaySender and sender.is_accepted
        if is_accepted or (isinstance(sender, ReplyTo) and sender.keeps_order):
            return True
        return headers is not None and (OUTBOX_HEADER in headers or SENT_ON_HEADER in headers)

    def _reject_if_deadlock(self, item: Queued) -> bool:
        message, sender, headers, _ = item
        if headers is None or not isinstance(sender, ReplyTo) or sender.is_answered:
            return False
        if not self.mailbox_waits_for(headers, message):
            return False
        advice = "Let it go on with other messages meanwhile: context.cluster_request_reenter"
        return sender.refuse_cycle(lambda: self.cycle_error(self.name_of(message), headers, advice))

    def cycle_error(self, call: str, headers: Headers | None, advice: str) -> CallCycleError:
        """The error for a call that would wait for itself."""
        chain = (*calls_in(headers), call_name(self.kind, self.identity, call))
        what = f"{' -> '.join(chain)}: {self.describe()} is in a turn that waits for this call. "
        return CallCycleError(what + advice, chain=chain)

    def _forwarded_headers(self) -> Headers | None:
        # An idempotency key belongs to this grain. The next one may get other requests with it, from other grains.
        headers = self._headers
        if headers is None or IDEMPOTENCY_HEADER not in headers:
            return headers
        return {name: text for name, text in headers.items() if name != IDEMPOTENCY_HEADER}

    @property
    def _copy_response(self) -> Callable[[object], object]:
        """The function that copies answers as if they went to another process: by their own codec, if any."""
        return self._system.copy_for_wire

    def _answers_later(self, sender: ReplyTo) -> None:
        super()._answers_later(sender)
        # Topics know themselves when they are busy, and `RunningTurns` knows the methods and streams that go on.
        if self.hosted.kind.drains_itself or (
            self._has_methods and isinstance(self._message, CallMessage | StreamNext)
        ):
            return
        rare = self._rare_state()
        if rare.owed is None:
            rare.owed = WeakSet()
        rare.owed.update(sender.callers if isinstance(sender, BatchReply) else (sender,))

    # --- calls that wait for this grain -------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        return self.box is not None and self.box.is_full

    @property
    def in_line(self) -> int:
        """Messages that wait for room in the mailbox."""
        return 0 if self.box is None else len(self.box.line or ())

    def accept_buffered(self, marks: Collection[str] | None) -> None:
        """Accept the one-way calls that wait for room, of the grains with these marks. None: of all grains."""
        if self._running_turns is not None and (line := self._running_turns.one_way_line) is not None:
            line.accept_buffered(marks)
        if marks is not None and (own_line := self.get(OwnLine)) is not None:
            own_line.accept_buffered(marks)

    # --- the activator is told ----------------------------------------------------------------------

    @property
    def has_pending_replies(self) -> bool:
        return super().has_pending_replies or self._activator.outbound.one_way_calls.holds_back(
            (self.kind, self.identity)
        )

    @property
    def has_follow_ups(self) -> bool:
        """True if the mailbox has a message that is marked as `FOLLOW_UP`."""
        return any((item[2] or NO_HEADERS).get(OWN_MESSAGE_HEADER) == FOLLOW_UP for item in self.box or ())

    @property
    def has_oneway_calls(self) -> bool:
        """True if one-way calls wait in the mailbox. Their callers have gone on."""
        return any(type(item[1]) is OnewaySender for item in self.box or ())

    @property
    def has_interleaved_methods(self) -> bool:
        """True if `@reentrant` or `@readonly` methods run. Grains that they call may call this one back."""
        return False

    @property
    def is_draining_methods(self) -> bool:
        """True if the activation stops as soon as those methods have ended."""
        return False

    def stop_inline(self) -> bool:
        """End an idle activation in this step, if no code of its class has to run for that. Returns whether it has."""
        return False

    def describe(self) -> str:
        return f"grain {self.hosted.name}/{self.identity:.80}"

    def _note_message(self, message: object, headers: Headers | None) -> None:
        super()._note_message(message, headers)
        if self.hosted.starts_without_turn and getattr(headers, "cell", None) is not self:
            self.hosted.turn_begins(self.identity, message)

    def _on_cell_started(self) -> None:
        self._activator.starting.cell_started(self)

    def _failed(self, error: BaseException) -> RequestError:
        turn = self._message_turn
        failed = super()._failed(error)
        if isinstance(failed, ActorFailedError) and has_effects(turn):
            failed.forbid_retry()
        return failed

    def stop_after(self, error: BaseException) -> None:
        """Stop the activation, as after any turn that ended with an error that is not for its caller."""
        self._pass_on(error)
        self.stop_cell()

    def _on_failure(self, reason: BaseException, message: object) -> None:
        if message is STARTED:
            self._activator.starting.cell_failed(self, reason)
            self.stop_cell()
        else:
            super()._on_failure(reason, message)

    async def _restart(self, reason: BaseException) -> None:
        timer = self._activator.stopping.limit_restart(self)
        try:
            await super()._restart(reason)
        finally:
            timer.cancel()
            self._activator.stopping.renew_time(self)  # if it was late, its end has the full time

    def _stops_later(self) -> bool:
        return self._activator.stopping.keeps_draining(self)

    async def _stop(self) -> None:
        stopping = self._activator.stopping
        stopping.cell_stopping(self)
        if not self.may_act:
            with suppress(asyncio.CancelledError):  # the lease is lost, or the time for stopping is over
                await stopping.wait_for_lease(self)
        await super()._stop()

    async def _stop_children(self) -> None:
        if self.children:
            self._activator.stopping.renew_time(self)
        await super()._stop_children()

    def _on_cell_stopped(self) -> None:
        self._activator.stopping.cell_stopped(self)

    def _refuse_queued(self) -> None:
        if self.box is not None:
            self._activator.stopping.requeue(self, self.box.drain(), first=True)
        super()._refuse_queued()

    def _refuse(self, item: Queued) -> None:
        self._activator.stopping.requeue(self, [item], first=False)


class TypedCell(GrainCell):
    """The activation of a grain with methods."""

    __slots__ = ()
    _has_methods = True

    # --- for the grain ------------------------------------------------------------------------------------

    @property
    def headers(self) -> Headers:
        """The headers of the call whose method runs now, also beside the mailbox; else those of the current message."""
        turn = method_turn(self)
        headers = self._headers if turn is None else turn.headers
        return NO_HEADERS if headers is None or (turn is None and self._is_background_task) else headers

    @property
    def _is_background_task(self) -> bool:
        """True if the running code belongs to no turn, while another caller's turn holds the mailbox and waits.

        A task that an earlier turn has started is such code. It must not see or reply to the current message.
        """
        task = self._system.workers.task_of(self)
        if task is None or asyncio.current_task(task.get_loop()) is task or asyncio._get_running_loop() is None:
            return False
        turn, turns = CURRENT_TURN.get(), self._running_turns
        if turns is None or (turn is not None and turn.cell is self and not turn.is_over):
            return False
        return bool(self._message_turn or turns.mailbox_turn or turns.waiting_count)

    def _receive_middleware(self) -> tuple[ReceiveMiddleware, ...]:
        middleware = super()._receive_middleware()
        return (self._join_turn, *middleware, self._join_turn) if middleware else ()

    def _join_turn(self, context: Any, following: Callable[[Any], Any]) -> Any:
        """Make the running task part of the current turn. Middleware may call `next` from an older task."""
        CURRENT_TURN.set(mailbox_turn(self))
        return following(context)

    @property
    def _interleaved_turn(self) -> Turn | None:
        """The turn of the running code, if the message of the mailbox may be that of another caller."""
        turn = method_turn(self)
        if turn is None or turn is turn.owner.mailbox_turn:
            return None
        is_first_step = turn.caller is not None and turn.caller is self._sender
        return None if is_first_step else turn

    @property
    def sender(self) -> Sender:
        if (turn := self._interleaved_turn) is not None:
            return self._for_user_code(turn.caller)
        return None if self._is_background_task else super().sender

    def respond(self, message: object, headers: Headers | None = None) -> None:
        if (turn := self._interleaved_turn) is not None:
            self._answer(turn.caller, self._copy_response(message), passed_on(headers))
        elif (self._status & RUNNING or self._sender is not None) and not self._is_background_task:
            super().respond(message, headers)
        else:
            about = {"identity": self.identity, "advice": "keep context.sender in the turn, and reply to that"}
            self._system.summary.warning("answer after its turn dropped", about, kind=self.kind)

    def forward(self, target: PID) -> None:
        if (turn := self._interleaved_turn) is not None:
            raise ConfigError(
                f"{turn.method} of {self.describe()} can't forward its call, because it runs beside other calls. Call "
                "the other grain, and return its answer"
            )
        if self._is_background_task:
            raise ConfigError(
                f"a task of {self.describe()} can't forward a message after its turn: the current one is that of "
                "another caller. Keep context.message and context.sender in the turn"
            )
        super().forward(target)

    def apply(self, captured: CapturedContext) -> None:
        if self._is_background_task:
            raise ConfigError(
                f"a task of {self.describe()} can't apply a context after its turn: the current turn would lose its "
                "caller. Keep context.sender in the turn, and reply to that"
            )
        if (turn := method_turn(self)) is not None and turn is not turn.owner.mailbox_turn:
            raise ConfigError(
                f"{turn.method} of {self.describe()} can't apply a context, because it runs beside other calls. Reply "
                "to the sender of the captured context"
            )
        if isinstance(self._message, CallMessage):
            if self._message.method.oneway:
                self.respond(self._message.method.accepted)
            elif self._sender is not None and self._status & (RUNNING | APPLIED) == RUNNING:
                self._status |= APPLIED_IN_METHOD
        super().apply(captured)

    def _schedule_callback(self, awaitable: Awaitable[Any], callback: Callable[[Any], Any]) -> None:
        if not isinstance(self._message, CallMessage) and method_turn(self) is None and not self._is_background_task:
            super()._schedule_callback(awaitable, callback)
            return
        # A method replies with its return value or with `respond`, so its callbacks get no sender.
        sender, headers = self._sender, self._headers
        self._sender, self._headers = None, self.headers or None
        try:
            super()._schedule_callback(awaitable, callback)
        finally:
            self._sender, self._headers = sender, headers

    async def _run_callback(self, turn: Turn | None, callback: Callable[[Any], Any], done: object) -> Any:
        """Run a callback that `turn` gave to `reenter_after`. If it raises, it fails its call and not its grain."""
        CURRENT_TURN.set(mailbox_turn(self))
        try:
            result = callback(done)
            return await result if is_awaitable(result) else result
        except BaseException as error:  # noqa: BLE001 - whatever a callback raises is for its caller
            later = turn.later if turn is not None and turn.cell is self else None
            if later is not None and later in self.running_turns.deferred:
                check_failed(self, error)
                later.on_error(error)
            else:
                has_caller = self._sender is not None
                fail_call(self, grain_error(self, "reenter_after callback", error, has_caller=has_caller))
            return None

    def _starts_without_a_turn(self) -> bool:
        return getattr(self._actor, "has_no_start", False)  # middleware has an actor of its own

    # --- what arrives -------------------------------------------------------------------------------------

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if isinstance(message, CallMessage):
            method = message.method
            if method.oneway and isinstance(sender, ReplyTo) and type(sender) is not OnewaySender:
                if (refusal := method.refusal(message)) is not None:  # the caller may know a newer class
                    sender.fail(refusal)
                    return
                send_on = partial(self._activator.resend_oneway, self.kind, self.identity, message, headers)
                accepted = OnewaySender(sender, method.accepted, send_on)
                self.post_user(message, accepted, headers)
                accepted.accept()
                return
            turns = self._running_turns
            if method.mode is TurnMode.FREE:
                if self._status >= MAY_WAIT and try_reentrant(self, message, sender, headers):
                    return
            elif (
                turns is not None
                and headers is not None
                and turns.has_running_methods
                and try_interleave(self, message, sender, headers)
            ):
                return
        elif isinstance(message, StreamNext | StreamCancel) and not self._is_shut():
            stream_message(self, message, sender)
            return
        if headers is not None and self._status > MAY_WAIT and self._system.propagation is not None:
            headers = queued(headers)
        super().post_user(message, sender, headers, deadline)

    def _wait_for_room(self, item: Queued, box: Mailbox, admitted: asyncio.Future[None] | None = None) -> Place[Queued]:
        _, sender, headers, _ = item
        if type(sender) is not OnewaySender:
            return super()._wait_for_room(item, box, admitted)
        turns = self.running_turns
        line = turns.one_way_line = turns.one_way_line or OnewayLine(box)
        sender.is_in_line = not sender.is_accepted and SENT_ON_HEADER not in (headers or ())
        place = super()._wait_for_room(item, box, self._system.loop.create_future())
        line.add(sender, headers or {}, place)
        return place

    def drain(self) -> Waiting | None:
        turns = self._running_turns
        if turns is not None and turns.has_unstarted_method:  # that call arrived first, so let it start first
            turns.has_unstarted_method = False
            self.system.loop.call_soon(self.system.workers.schedule, self)
            return None
        waiting = super().drain()
        turns = self._running_turns
        if waiting is not None and turns is not None and turns.has_queued_reentrant:
            start_queued_reentrant(self)
        return waiting

    def name_of(self, message: object) -> str:
        if isinstance(message, CallMessage):
            return message.method.name
        return _HOOKS.get(type(message)) or super().name_of(message)

    # --- turns --------------------------------------------------------------------------------------------

    def gate_opened(self) -> None:
        super().gate_opened()
        self._wake_waiting_calls()

    def refuse_requests(self) -> None:
        super().refuse_requests()
        self._wake_waiting_calls()  # calls that wait for other turns have not begun either

    def _wake_waiting_calls(self) -> None:
        if self._running_turns is not None and self._running_turns.waiting_count:
            self._running_turns.notify()

    def _is_waited_for(self, sender: Sender) -> bool:
        return super()._is_waited_for(sender) and not (type(sender) is OnewaySender and sender.is_accepted)

    # --- stopping -----------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        return super().is_idle and (self._running_turns is None or not self._running_turns.is_busy)

    @property
    def has_pending_replies(self) -> bool:
        turns = self._running_turns
        if self.box and self._activator.may_be_last(self.kind) and self.has_oneway_calls:
            return True  # it runs these calls first, because perhaps no other activation follows
        if turns is not None and any(later.is_oneway for later in turns.deferred):
            return True  # a one-way call has not ended, and its caller has gone on
        return super().has_pending_replies or (turns is not None and self._any_waits(turns.callers))

    @property
    def has_interleaved_methods(self) -> bool:
        return self._running_turns is not None and bool(self._running_turns.interleaved_methods)

    @property
    def is_draining_methods(self) -> bool:
        return self.has_interleaved_methods and self.running_turns.is_finishing

    def stop_inline(self) -> bool:
        actor = self._actor  # a `GrainActor`, unless middleware stands around it
        if self._rare is not None or self.box is not None or not self.is_idle or self.has_pending_replies:
            return False
        if not getattr(actor, "has_no_end", False):
            return False
        actor.notify_deactivated()
        self._finalize()
        return True

    async def _stop(self) -> None:
        turns = self._running_turns
        if turns is not None and not self._status & ENDED and turns.is_busy:
            self._activator.stopping.cell_stopping(self)  # the time for stopping starts now
            turns.is_finishing = True
            for stream in list(turns.streams.values()):
                stream.close()
            while turns.interleaved:
                await turns.wait_for_change()
            turns.is_finishing = False
            for later in list(turns.deferred):
                later.fail(
                    RequestCancelledError(
                        f"{self.describe()} ended before it had answered", outcome=Outcome.MAY_HAVE_RUN
                    )
                )  # fmt: skip
        await super()._stop()

    async def _restart(self, reason: BaseException) -> None:
        if self._running_turns is not None and not self._status & ENDED:
            for stream in [stream for stream in self._running_turns.streams.values() if stream.is_running]:
                stream.close()  # it would wait for items of an object that gets no calls any more
        await super()._restart(reason)

    def cancel_turn(self, error: RequestError) -> bool:
        turns = self._running_turns
        if turns is not None and turns.cancel_methods(error) and turns.is_finishing:
            return True  # stopping goes on when they have ended
        if turns is not None and turns.is_finishing and turns.interleaved:
            for turn in list(turns.interleaved):  # streams that were closed, and don't end
                turns.end_interleaved(turn)
            return True
        return super().cancel_turn(error)

    def _finalize(self) -> None:
        turns = self._running_turns
        if turns is not None and not self._status & STOPPED:
            turns.abandon(
                lambda: RequestCancelledError(f"{self.describe()} was cut off", outcome=Outcome.MAY_HAVE_RUN)
            )  # fmt: skip
        super()._finalize()


def gate_for(kind: ClusterKind, gate: Gate | None) -> Gate | None:
    """The gate for an activation of `kind`: the lease's own, or its lenient one when the kind prefers availability."""
    if gate is None or kind.guarantee == "strict" or gate.lenient is None:
        return gate
    return gate.lenient
