"""The cell of one activation. It is also the `context` that the grain's code sees.

`GrainCell` is an actor cell with an identity and a fencing token. Kinds built from `Props` use it directly. It differs
from a plain actor in three ways:

- It reports its start and stop to the activator.
- A failed start is not retried. The activation stops, and the waiting callers get the error.
- Messages that are still queued when it stops go to the next activation.

`typed_cell.py` has the subclass for grains with methods.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timedelta
from typing import Any
from weakref import WeakSet

from dbgrains.actor.cells import queries as cell_queries
from dbgrains.actor.cells import urgent
from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.cells.lifecycle_turns import schedule_exit_if_signal
from dbgrains.actor.cells.status import MAY_WAIT, RUNNING
from dbgrains.actor.fence import with_header
from dbgrains.actor.mailbox import Queued, WaitingMailbox
from dbgrains.actor.mailbox.batching import BatchReply
from dbgrains.actor.messages import STARTED, Lifecycle
from dbgrains.actor.pid import PID
from dbgrains.actor.process import FOLLOW_UP, SELF_LOOP, Headers, ReplyTo, Sender
from dbgrains.core.activation.one_way import is_accepted_oneway
from dbgrains.core.activation.turns import queries as turn_queries
from dbgrains.core.activation.turns.call_chain import begin_call
from dbgrains.core.activation.turns.deadlock import deadlock_error, mailbox_waits_for
from dbgrains.core.activation.turns.effects import Operation, has_effects, record_effect
from dbgrains.core.activation.turns.open_transaction import check_direct_effect
from dbgrains.core.activation.turns.running_turns import RunningTurns
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn, responsible_turns
from dbgrains.core.grains.context import ActivationContext
from dbgrains.core.grains.idempotency_key import key_of_call
from dbgrains.core.grains.identity import Identity
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.core.grains.streams import StreamNext
from dbgrains.errors import ActorFailedError, QueueTimeoutError, RequestError
from dbgrains.model.headers import IDEMPOTENCY_HEADER, OUTBOX_HEADER, OWN_MESSAGE_HEADER, RESENT_HEADER
from dbgrains.model.identity import ClusterIdentity, key_form
lazy from dbgrains.actor.context import CapturedContext
lazy from dbgrains.actor.fence import Fence
lazy from dbgrains.actor.future import Future
lazy from dbgrains.actor.props import Props
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.activation.pending_activation import PendingActivation
lazy from dbgrains.core.activation.protocols import ActivationClient, ActivationHost
lazy from dbgrains.core.grains.context import TypedGrain
lazy from dbgrains.core.grains.kind import ClusterKind
lazy from dbgrains.interfaces.plugins import Granted


class GrainCell(ActorCell):
    """One activation of a grain. It records each turn's outgoing calls, to detect deadlocks, and its side effects,
    because a failed call is only safe to retry if it had none.
    """

    __slots__ = ("_running_turns", "created_at", "hosted", "identity", "token")

    _mailbox_turn: Turn | None  # pyright: ignore[reportIncompatibleVariableOverride]

    # Parts of `view.ActivationView`. The functions are bound as methods, because a wrapper would cost another call.
    has_begun_to_stop = cell_queries.has_begun_to_stop
    is_between_turns = cell_queries.is_between_turns
    mailbox_sender = cell_queries.mailbox_sender
    has_kept_sender = cell_queries.has_kept_sender
    waiting_callbacks = cell_queries.waiting_callbacks
    run_later = urgent.run_later
    method_turns = turn_queries.method_turns
    recorded_mailbox_turn = turn_queries.recorded_mailbox_turn
    ensure_mailbox_turn = turn_queries.ensure_mailbox_turn

    def __init__(self, hosted: HostedKind, identity: str, granted: Granted) -> None:
        # Set these two first: `describe()` needs them, and the watchdog thread may call it at any time.
        self.hosted = hosted
        self.identity = identity
        self._running_turns: RunningTurns | None = None
        """None unless work is in progress outside the mailbox: see `running_turns`."""
        self.token = granted.token
        """The fencing token: larger than that of every earlier activation of the grain."""
        # The fence suspends the grain while its lease is invalid. A single-node lookup provides no `gate`.
        fence = None if granted.gate is None else fence_for(hosted.kind, granted.gate)
        super().__init__(hosted.activator.system, hosted.props, fence=fence)
        self.created_at = self.last_used
        """The time of the activation, on the system's coarse clock."""
        # If the previous activation left requests unhandled, this one must report when they run, to rule out an endless
        # loop of reactivations. Turns make that report only if the cell's optional fields exist, so allocate them.
        if identity in hosted.starts_without_turn:  # inlined `_needs_activity_hook`
            self._rare_state()

    @property
    def _needs_activity_hook(self) -> bool:
        """True if the previous activation left requests behind. To detect an endless loop of reactivations,
        `_track_activity` reports when they run.
        """
        return self.identity in self.hosted.starts_without_turn

    @property
    def _activator(self) -> ActivationHost:
        return self.hosted.activator

    # --- the grain's context --------------------------------------------------------------------------------

    def __dir__(self) -> list[str]:
        return ["now", "outbox", *(name for name in dir(ActivationContext) if not name.startswith("_"))]

    @property
    def id(self) -> str:
        """Computed, not stored, because a member may hold a million activations."""
        return f"@grain/{key_form(self.hosted.name, self.identity)}"

    @property
    def kind(self) -> str:
        """The name of the grain's kind."""
        return self.hosted.name

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """The grain's kind and ID."""
        return ClusterIdentity(self.hosted.name, self.identity)

    @property
    def idempotency_key(self) -> str | None:
        """See `ActivationContext.idempotency_key`."""
        return key_of_call(self.kind, self.identity, self.headers)

    @property
    def is_loading(self) -> bool:
        """True while the grain's state is being loaded, before `on_started`."""
        return getattr(self._actor, "is_loading", False)

    @property
    def fence_deadline(self) -> float:
        """When the lease expires, in `clock.boottime` seconds. Infinite if there is no lease.

        Each renewal extends the deadline, so read it again before each side effect.
        """
        return float("inf") if self.fence is None else self.fence.valid_until

    @property
    def outbox(self) -> Any:
        """The outbox of this grain."""
        return self._activator.requests_of(self)._own_outbox()

    def now(self) -> datetime:
        return self._activator.requests_of(self)._now()

    @property
    def cluster(self) -> ActivationClient:
        """The cluster, for calls from this activation. They are rejected while it has no valid lease."""
        self.current_turn()  # record the turn, so that tasks which use this client inherit it
        return self._activator.requests_of(self)

    def grain[G: TypedGrain](
        self,
        cls: type[G],
        identity: Identity,
        *,
        timeout: float | timedelta | None = None,
        idempotency_key: str | None = None,
    ) -> G:
        """Return a reference to another grain, as `Cluster.grain` does. Calls through it are fenced."""
        return self.cluster.grain(cls, identity, timeout=timeout, idempotency_key=idempotency_key)

    def change_fence(self, fence: Fence | None) -> None:
        """Move to another lease, using its strict or lenient fence according to the kind's guarantee."""
        super().change_fence(fence_for(self.hosted.kind, fence))

    def deactivate(self) -> None:
        """Deactivate the grain after the current turn. Queued calls go to its next activation.

        In the Started turn this fails the activation, and callers get `ActivationFailedError`.
        """
        self._activator.starting.cell_deactivates_itself(self)
        self._activator.passivate(self)
        self._activator.stopping.limit_methods(self)

    def only_waiting(self) -> AbstractContextManager[None]:
        """Let a leaving member stop other grains while this stopping grain waits in the block. For built-in kinds."""
        return self._activator.stopping.only_waiting()

    def reenter_after(self, awaitable: Awaitable[Any], callback: Callable[[asyncio.Future[Any]], Any]) -> None:
        record_effect(responsible_turns(self))  # the effects of `awaitable` cannot be tracked
        self._schedule_callback(awaitable, callback)

    def _schedule_callback(
        self, awaitable: Awaitable[object], callback: Callable[[asyncio.Future[object]], object]
    ) -> None:
        """Run `callback` in a turn of its own once `awaitable` is done. The grain handles other messages until then.

        The turn that calls this does not wait for `awaitable`, but its caller may get the callback's reply or error.
        """
        scheduling_turn = CURRENT_TURN.get()
        propagation = self._system.propagation
        if propagation is not None:  # let the callback continue the current trace
            if scheduling_turn is not None and scheduling_turn.is_method:
                turn_name = scheduling_turn.method
            else:
                turn_name = self.name_of(self._message)
            callback = propagation.resumed(self, turn_name, callback)

        def run_callback(done: asyncio.Future[object]) -> object:
            # Count a side effect, so that a failure here is not retried. A retry would repeat the scheduling turn too.
            self.record_mailbox_turn().effects += 1
            return self._run_callback(scheduling_turn, callback, done)

        # The task that runs `awaitable` would inherit CURRENT_TURN, and its calls would look as if this turn awaited
        # them. A call back to this grain could then be mistaken for a deadlock.
        CURRENT_TURN.set(None)
        try:
            super().reenter_after(awaitable, run_callback)
        finally:
            CURRENT_TURN.set(scheduling_turn)

    def _run_callback(
        self,
        scheduling_turn: Turn | None,
        callback: Callable[[asyncio.Future[object]], object],
        done: asyncio.Future[object],
    ) -> object:
        return callback(done)

    async def _wait_for_lease(self, /) -> bool:
        """Only methods wait for an expired lease: see `short_outage.wait_for_lease`."""
        return False

    async def _request(
        self, target: PID, message: object, timeout: float | timedelta | None, headers: Headers | None
    ) -> object:
        """Send a request to an actor, and return its reply.

        If a turn awaits the request, the timeout is limited by that turn's deadline. The headers then also carry the
        *call chain*: the calls that wait for this one, from which a receiver can detect a deadlock.
        """
        check_direct_effect("send a message directly")
        await self._wait_for_lease()
        turn = self.current_turn()
        if turn is None:  # no turn awaits the request, so it only counts as a side effect
            with Operation(responsible_turns(self)):
                return await super()._request(target, message, timeout, headers)
        requested_timeout = self._system.config.request_timeout_s if timeout is None else timeout
        with begin_call(turn, requested_timeout, headers, target) as call:
            if call.is_late:  # the turn's own caller has timed out, and the grace period has expired
                raise await call.rejection(str(target))
            return await super()._request(target, message, call.timeout, call.headers)

    def send(self, target: PID | ReplyTo, message: object, headers: Headers | None = None) -> None:
        check_direct_effect("send a message directly")
        super().send(target, message, headers)
        record_effect(responsible_turns(self))

    def _fenced_headers(self, target: PID | ReplyTo, headers: Headers | None) -> Headers | None:
        """Return the headers for an outgoing message, with an extra header if the grain sends it to itself.

        A member that shuts down waits for a `FOLLOW_UP`, which continues the work of another sender's message. It does
        not wait for a `SELF_LOOP`, where one message of the grain to itself causes the next, perhaps forever.
        """
        headers = super()._fenced_headers(target, headers)
        # The message of a timer is neither. But a timer may run a turn inline, whose messages do get the header.
        if target is self._pid and (self._system.in_turn or not self._system.in_timer):
            # A turn that the grain has caused itself sets `idle_since`, and a message from another sender clears it.
            is_handling_own_message = self._rare is not None and self._rare.idle_since is not None
            return with_header(headers, OWN_MESSAGE_HEADER, SELF_LOOP if is_handling_own_message else FOLLOW_UP)
        return headers

    def _spawn(self, props: Props, name: str) -> PID:
        record_effect(responsible_turns(self))  # the child's effects cannot be tracked
        return super()._spawn(props, name)

    @property
    def _is_reachable(self) -> bool:
        return self.hosted.receiver(self.identity) is self

    def _unfinished_headers(self) -> list[Headers | None]:
        return [*super()._unfinished_headers(), *(turn.headers for turn in self.method_turns())]

    def _timer_started(self) -> None:
        record_effect(responsible_turns(self))

    async def _send_wait(self, target: PID, message: object, timeout: float | timedelta | None) -> None:
        check_direct_effect("send a message directly")
        await self._wait_for_lease()
        with Operation(responsible_turns(self)):
            await super()._send_wait(target, message, timeout)

    def request(self, target: PID, message: object, headers: Headers | None = None) -> None:
        check_direct_effect("send a message directly")
        with Operation(responsible_turns(self)):
            super().request(target, message, headers)

    def forward(self, target: PID) -> None:
        check_direct_effect("send a message directly")
        with Operation(responsible_turns(self)):
            super().forward(target)

    def request_future(
        self, target: PID, message: object, timeout: float | timedelta | None = None, *, headers: Headers | None = None
    ) -> Future:
        check_direct_effect("send a message directly")
        with Operation(responsible_turns(self)):
            return super().request_future(target, message, timeout, headers=headers)

    def cluster_request_reenter(
        self,
        identity: Identity,
        kind: str,
        message: object,
        callback: Callable[[Awaitable[Any]], Any],
        timeout: float | timedelta | None = None,
    ) -> None:
        """Send a request to another grain, and keep handling messages until it replies.

        `callback` then runs in a turn of its own. Await its argument, or call its `result()`, to get the reply or
        error.
        """
        self.reenter_after(self.cluster.request(identity, kind, message, timeout), callback)

    # --- turns and deadlock detection -----------------------------------------------------------------------

    @property
    def running_turns(self) -> RunningTurns:
        """The turns that run concurrently with the mailbox. Created on demand, so that idle grains stay small."""
        turns = self._running_turns
        if turns is None:
            turns = self._running_turns = RunningTurns(self)
        return turns

    def current_turn(self) -> Turn | None:
        """Return the turn that the running code belongs to, and create its `Turn` record if it has none yet.

        A hook, or the handler of a kind built from `Props`, joins its turn only here. This sets `CURRENT_TURN`, so that
        the tasks which the code starts from now on count as part of its turn.

        Returns None in a background task, and in a grain that never suspends and therefore cannot await a call.
        """
        # Tasks inherit the context variable, so its turn may have ended or belong to another grain.
        inherited = CURRENT_TURN.get()
        if inherited is not None and inherited.cell is self and not inherited.is_over:
            return inherited

        handler_can_suspend = self._status & MAY_WAIT
        if not (handler_can_suspend and self.is_in_handler()):
            return None

        turn = self.record_mailbox_turn()
        CURRENT_TURN.set(turn)
        return turn

    def is_in_handler(self) -> bool:
        """True if the running code handles the mailbox's current message, and is no background task."""
        if not self._status & RUNNING:
            return False
        # The handler's task is registered when it first suspends. Until then, no other task can be running.
        handler_task = self._system.workers.task_of(self)
        return handler_task is None or handler_task is asyncio.current_task()

    def is_in_readonly_handler(self) -> bool:
        """True in a `@readonly` method that holds the mailbox. One that cannot suspend has no `Turn` to show that."""
        message = self._message
        return isinstance(message, CallMessage) and message.method.mode is TurnMode.SHARED and self.is_in_handler()

    def record_mailbox_turn(self) -> Turn:
        """Return the record of the turn that holds the mailbox, and create it if necessary. A turn must be running."""
        turn = self._mailbox_turn
        if turn is None:
            turn = self._mailbox_turn = Turn(self, self.name_of(self._message), None, self._headers)
        return turn

    def background_turn(self, name: str) -> Turn:
        """Create the record for work that belongs to no call, and does not hold the mailbox."""
        return Turn(self, name, None, None)

    def apply(self, captured: CapturedContext) -> None:
        super().apply(captured)
        turn = self._mailbox_turn
        if turn is not None and turn.is_method:  # a method keeps its own name and headers
            turn = turn.outer
        if turn is not None:
            turn.method, turn.headers = self.name_of(self._message), self._headers

    def name_of(self, message: object) -> str:
        return type(message).__name__

    @property
    def transition(self) -> PendingActivation | None:
        """The activation or deactivation that the current turn performs, with its waiting calls, or None."""
        if not isinstance(self._message, Lifecycle):
            return None
        pending = self.hosted.pending.get(self.identity)
        return pending if pending is not None and pending.cell is self else None

    def _queue(self, item: Queued) -> None:
        _, _, headers, _ = item
        if self.hosted.pending and self._would_overtake_requeued(headers):
            self._activator.post_request(self.kind, self.identity, *item)
        else:
            super()._queue(item)

    def _would_overtake_requeued(self, headers: Headers | None) -> bool:
        """True if a new message must queue behind those that the previous activation has passed on."""
        # The grain's messages to itself are exempt. Only the headers of a local sender have a `cell`.
        return self.hosted.starts_with_leftovers(self) and getattr(headers, "cell", None) is not self

    async def post_user_waiting(
        self, message: object, sender: Sender = None, headers: Headers | None = None, deadline: float | None = None
    ) -> None:
        """Post a message, and wait until `deadline` for space if the mailbox is full.

        While the grain starts, the activator may hold messages that the previous activation did not run. New messages
        queue there too, to keep their order. That bypasses the mailbox's backpressure, so the loop applies it here.
        """
        while self._would_overtake_requeued(headers) and self._will_be_full():
            left_s = None if deadline is None else deadline - self._system.now()
            if left_s is not None and left_s <= 0:
                raise QueueTimeoutError(
                    f"{self.describe()} had a full mailbox while it was activating; nothing was sent"
                )
            await asyncio.wait((self.hosted.pending[self.identity].wait_for_capacity(),), timeout=left_s)
        await super().post_user_waiting(message, sender, headers, deadline)

    def _will_be_full(self) -> bool:
        """True if the mailbox will apply backpressure once it gets the requests that wait for the activation."""
        box = self._make_box()
        count = len(box) + len(self.hosted.pending[self.identity].parked)
        return isinstance(box, WaitingMailbox) and count >= box.capacity

    def _is_sender_limited(self, item: Queued) -> bool:
        """True if the process-wide limit on messages that wait for mailbox space must not reject this one.

        That applies to accepted one-way calls, topic messages and jobs, which a rejection would lose or reorder.
        """
        _, sender, headers, _ = item
        if is_accepted_oneway(sender) or (isinstance(sender, ReplyTo) and sender.keeps_order):
            return True
        return headers is not None and (OUTBOX_HEADER in headers or RESENT_HEADER in headers)

    def _reject_if_deadlock(self, item: Queued) -> bool:
        """Fail a request that would queue behind the turn that awaits it. Returns whether it was rejected."""
        message, sender, headers, _ = item
        if headers is None:  # without a call chain, the request cannot be traced to a turn
            return False
        if not isinstance(sender, ReplyTo) or sender.has_response:  # no caller waits for a reply
            return False
        if not mailbox_waits_for(self, headers, message):
            return False
        advice = "To handle other messages during the call, use context.cluster_request_reenter"
        return sender.reject_cycle(lambda: deadlock_error(self, self.name_of(message), headers, advice))

    def _forwarded_headers(self) -> Headers | None:
        # An idempotency key is scoped to this grain. The next receiver may get unrelated requests with the same key.
        headers = super()._forwarded_headers()
        if headers is None or IDEMPOTENCY_HEADER not in headers:
            return headers
        return {name: text for name, text in headers.items() if name != IDEMPOTENCY_HEADER}

    @property
    def _copy_response(self) -> Callable[[object], object]:
        """Copy responses as if they were sent to another process, with their custom codec if they have one."""
        return self._system.copy_for_wire

    def _on_response_deferred(self, sender: ReplyTo) -> None:
        """Track a caller whose turn has ended without a response, so that a graceful shutdown can wait for it."""
        super()._on_response_deferred(sender)
        if self.hosted.kind.drains_itself:
            return  # such a kind tracks its own callers
        if self._has_methods and isinstance(self._message, CallMessage | StreamNext):
            return  # `RunningTurns` tracks the callers of methods and streams
        state = self._rare_state()  # the fields that most cells never allocate
        if state.deferred_senders is None:
            # Weak, because a grain that has dropped its reference to a sender can no longer respond to it.
            state.deferred_senders = WeakSet()
        callers = sender.callers if isinstance(sender, BatchReply) else (sender,)
        state.deferred_senders.update(callers)

    # --- backpressure ---------------------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        return self.box is not None and self.box.is_full

    @property
    def in_line(self) -> int:
        """The number of messages in the wait queue of the mailbox."""
        return 0 if self.box is None else len(self.box.line or ())

    # --- lifecycle ------------------------------------------------------------------------------------------

    @property
    def has_pending_replies(self) -> bool:
        """True if deactivation should wait: for replies that the grain owes, or for its buffered one-way calls."""
        return super().has_pending_replies or self._activator.outbound.one_way_calls.holds_back(
            (self.kind, self.identity)
        )

    @property
    def is_coordinator(self) -> bool:
        """True if a call with `across=True` is running or queued. It cannot start in a grain that is stopping."""
        return False

    def try_stop_inline(self) -> bool:
        """Stop an idle activation synchronously if that needs no user code. Returns whether it has stopped."""
        return False

    def describe(self) -> str:
        return f"grain {self.hosted.name}/{self.identity:.80}"

    def _track_activity(self, message: object, headers: Headers | None) -> None:
        """Also report that a message is running, which shows that the grain is not stuck in a reactivation loop."""
        super()._track_activity(message, headers)
        if self.hosted.starts_without_turn and getattr(headers, "cell", None) is not self:
            self.hosted.turn_begins(self.identity, message)

    def _on_cell_started(self) -> None:
        self.hosted.activator.starting.cell_started(self)

    def _failed(self, error: BaseException) -> RequestError:
        """Return the error for the caller of a failed turn. It is not retryable if the turn had side effects."""
        turn = self._mailbox_turn
        failed = super()._failed(error)
        if isinstance(failed, ActorFailedError) and turn is not None and has_effects(turn.outer or turn):
            failed.forbid_retry()
        return failed

    def stop_after(self, error: BaseException) -> None:
        """Stop the activation after an interleaved turn was interrupted by an exception such as KeyboardInterrupt."""
        schedule_exit_if_signal(self, error)
        self.stop_cell()

    def _on_failure(self, reason: BaseException, message: object) -> None:
        """Stop after a failed start, so that the waiting callers get the error. Supervision handles the rest."""
        if message is STARTED:
            self._activator.starting.cell_failed(self, reason)
            self.stop_cell()
        else:
            super()._on_failure(reason, message)

    async def _restart(self, reason: BaseException) -> None:
        """Replace the failed grain object. If that takes too long, a timer deactivates the grain instead."""
        timer = self._activator.stopping.limit_restart(self)
        try:
            await super()._restart(reason)
        finally:
            timer.cancel()
            self._activator.stopping.restart_stop_timeout(self)  # a slow restart must not shorten a later deactivation

    def _defers_stop(self) -> bool:
        return self._activator.stopping.keeps_draining(self)

    async def _stop(self) -> None:
        """Stop the activation. Without a valid lease `on_stopping` would be skipped, so wait for a renewal first."""
        stopping = self._activator.stopping
        stopping.cell_stopping(self)
        if not self.may_act:
            with suppress(asyncio.CancelledError):  # the lease is lost, or deactivation has timed out
                await stopping.wait_for_lease(self)
        await super()._stop()

    async def _stop_children(self) -> None:
        if self.children:
            self._activator.stopping.restart_stop_timeout(self)
        await super()._stop_children()

    def _on_cell_stopped(self) -> None:
        self._activator.stopping.cell_stopped(self)

    def _reject_queued(self) -> None:
        """Pass the queued messages to the next activation, ahead of those that arrived during the stop."""
        if self.box is not None:
            self._activator.stopping.requeue(self, self.box.drain(), first=True)
        super()._reject_queued()

    def _reject_stopping(self, item: Queued) -> None:
        self._activator.stopping.requeue(self, [item], first=False)


def fence_for(kind: ClusterKind, fence: Fence | None) -> Fence | None:
    """The fence for an activation of `kind`: the lease's strict fence, or its lenient one if the kind prefers
    availability.
    """
    if fence is None or kind.guarantee == "strict" or fence.lenient is None:
        return fence
    return fence.lenient
