"""A grain call on the caller's side: the future that the caller awaits.

Every attempt uses the same `ClusterCall` as its reply target. The error of a failed attempt goes to
`Dispatcher.failed`, which may retry the call. The caller only sees an error that is not retried.

Where an interrupted call is handled (docs/design/calls.md has the rules):

* The caller's deadline expires: `actor/timer_wheel` calls `ClusterCall.expire`, up to 100 ms late. That
  finds the stage through the send queue and `Dispatcher.discard`. A call that started inline uses `Future.expire`.
* The receiver notices the deadline first: `TurnCell._expired` in the mailbox, `WaitingGrainActor._admit_later`
  behind readers, `WaitingLine.expire` in a wait queue.
* The send queue notices it first: `SendQueue.expire_due`. Plain actors and relayed requests rely on this.
* A remote call is still queued near its deadline: `LinkReply.queued` sets a `DeadlineTimer`, which rejects it with 5%
  of its time left, at most 250 ms.
* The caller is cancelled: `ClusterCall.withdraw`, or `Future.cancel` after an inline start; `LinkReply.withdraw` on the
  receiver.
* The connection is lost: `SendQueue.lose_taken`, then `Dispatcher.failed`; `LinkReply.abandon` on the receiver.
* The caller of a queued or `@cancellable` call has gone: `CallerSweep` runs `TurnCell._purge_abandoned` and the check
  in `activation/methods/cancellation`.

Caller and receiver both check the deadline, and the first error wins. Both use `turn_not_reached` for a call that is
still queued. `Future.has_begun` distinguishes queued from running calls, and is None if that is unknown, as for a
remote call. `ReplyTo.queued`, `begins` and `waits_again` set it, also for callers that share an idempotency key.
"""

import asyncio
from typing import Any

from dbgrains.actor.fence import with_header
from dbgrains.actor.future import Future
from dbgrains.actor.process import Headers, turn_not_reached
from dbgrains.core.activation.delivery import Activate
from dbgrains.core.activation.short_outage import awaits_store
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import (
    DbgrainsError,
    MessageError,
    MovedError,
    NoMemberForKindError,
    Outcome,
    OverloadedError,
    QueueTimeoutError,
    RequestTimeoutError,
    StorageUnavailableError,
    TransactionAbortedError,
)
from dbgrains.model.headers import IDEMPOTENCY_HEADER, UNSURE_HEADER
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.core.messaging.location_cache import CachedLocation, Target


def _is_in_turn(dispatcher: Dispatcher) -> bool:
    """True if the running code is part of a turn: a grain or an actor is handling a message."""
    turn = CURRENT_TURN.get()
    return (turn is not None and not turn.is_over) or dispatcher.system.workers.is_worker(asyncio.current_task())


class ClusterCall(Future):
    """The future that the caller of a grain awaits. Each attempt to deliver the call ends in `reply` or `fail`, and the
    dispatcher may retry after `fail`. The `outcome` of the final error must never deny that the call may have run."""

    __slots__ = (
        "_dispatcher",
        "call_headers",
        "has_key",
        "identity",
        "is_from_draining_turn",
        "kind",
        "last_error",
        "location",
        "message",
        "number",
        "rejected_by",
        "request_id",
        "timeout_s",
        "unknown_outcome",
        "via_activator",
    )

    deadline: float  # pyright: ignore[reportIncompatibleVariableOverride]  # never None: every call has a timeout

    def __init__(
        self,
        dispatcher: Dispatcher,
        kind: str,
        identity: str,
        message: object,
        timeout_s: float,
        headers: Headers | None,
    ) -> None:
        super().__init__(dispatcher.system)
        self._dispatcher = dispatcher
        self.kind = kind
        self.identity = identity
        self.message = message
        self.call_headers = headers
        """The headers of the request. The inherited `headers` are those of the response."""
        self.timeout_s = timeout_s
        self.number = dispatcher.next_number()
        """Increases from call to call, so that calls can be retried in their original order."""
        self.has_key = headers is not None and IDEMPOTENCY_HEADER in headers
        self.via_activator = self.has_key or type(message) is Activate
        """True if the request must not go straight to a mailbox: the activator handles keys and `Activate`."""
        self.is_from_draining_turn = dispatcher.activator.starts_during_drain and _is_in_turn(dispatcher)
        """True if a grain made the call while this member was shutting down. It may still activate a grain here."""

        # These change from attempt to attempt.
        self.location: Target | CachedLocation | None = None
        """The last attempt's destination. None if it went straight to this member's activator."""
        self.request_id = 0
        """The request's ID in its send queue; 0 if it is in none."""
        self.rejected_by: tuple[str, ...] = ()
        """The IDs of the members whose version was too old for the call, once per rejection."""
        self.last_error: DbgrainsError | None = None
        """The reason why the call is delayed, to be reported if it times out."""
        self.unknown_outcome: DbgrainsError | None = None
        """The error of the first attempt that may have run. A later attempt's error must not hide it."""

        self.expire_after(timeout_s)

    @property
    def grain(self) -> tuple[str, str]:
        return self.kind, self.identity

    @property
    def host_id(self) -> str:
        """The member that the last attempt was meant for, which is not its relay. Empty if `location` is None."""
        return "" if self.location is None else self.location.host_id or self.location.member_id

    @property
    def repeatable(self) -> bool:
        """True if the call's idempotency key or method allows a retry even if it may have run."""
        return self.has_key or (isinstance(self.message, CallMessage) and self.message.method.repeatable)

    @property
    def awaits_storage(self) -> bool:
        """True if the call is retried while a short outage keeps it from starting."""
        return isinstance(self.message, CallMessage) and awaits_store(self.message.method, self.call_headers)

    def local_message(self) -> object:
        """Return the message to post to a grain in this process.

        A plain request with an idempotency key can be retried after it has run. So the grain gets a copy, unless its
        kind has turned copying off: the retry must not see the grain's mutations.
        """
        if not self.has_key or isinstance(self.message, CallMessage):
            return self.message
        hosted = self._dispatcher.activator.kinds.get(self.kind)
        if hosted is not None and not hosted.kind.copies_messages:
            return self.message
        return self._dispatcher.system.copy_for_wire(self.message)

    def resend_through(self, dispatcher: Dispatcher) -> None:
        """Retry the call through the dispatcher of this process's next incarnation."""
        self._dispatcher = dispatcher
        self.location = None
        self.request_id = 0
        dispatcher.dispatch(self)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        """Complete the call with its response. If a route has sent the call, this confirms the grain's location."""
        if self._dispatcher.routes and not self.done:
            self._dispatcher.on_response(self)
        super().reply(message, headers)

    def fail(self, error: DbgrainsError) -> None:
        """End the current attempt with `error`. The dispatcher either retries the call or fails it."""
        if self.done:
            return
        if self.unknown_outcome is None and error.outcome is Outcome.MAY_HAVE_RUN:
            self.unknown_outcome = error
            # The receiver deduplicates retries with a cache, from which it may have dropped this attempt. The header
            # tells it how long before the deadline the call was first sent. If its cache does not reach back that far,
            # it rejects the retry instead of running the call twice. A job may have set a longer time already.
            if self.repeatable and UNSURE_HEADER not in (self.call_headers or ()):
                self.call_headers = with_header(self.call_headers, UNSURE_HEADER, str(self.timeout_s))
        self.has_begun = None  # unknown, because the next attempt may go to another member
        self._dispatcher.failed(self, error)

    def fail_last_attempt(self, error: DbgrainsError) -> None:
        """Fail the call with the error of its last attempt. A timeout gets a text that names the call."""
        if type(error) is RequestTimeoutError and error.outcome is not Outcome.RAN:
            error = self._no_response_error(error)
        self.fail_without_retry(error)

    def fail_without_retry(self, error: DbgrainsError) -> None:
        """Raise `error` in the caller.

        If an earlier attempt may have run and the last one did not, the caller gets the earlier error.
        """
        if self.unknown_outcome is not None and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
            last = error
            error = self.unknown_outcome.again()
            error.add_note(f"It was retried, and the retry did not start: {last}")
        super().fail(error)

    def withdraw(self) -> None:
        """Cancel the call. A remote member may start it before the cancellation arrives."""
        super().cancel()
        self._dispatcher.cancel(self)

    async def response(self) -> Any:
        """Await the response. Unlike a plain `await`, this cancels the call if the caller is cancelled."""
        try:
            return await self
        except asyncio.CancelledError:
            self.withdraw()
            raise

    def reason_for_delay(self, error: DbgrainsError) -> DbgrainsError:
        """Choose the error to show if the call times out before its next attempt. That is normally the latest, `error`.

        If `error` only redirects to a member that was too old for the call, that member's rejection explains more.
        """
        is_redirected_back = isinstance(error, MovedError) and error.member_id in self.rejected_by
        return self.last_error if is_redirected_back and self.last_error is not None else error

    def retry_timeout_error(self, error: DbgrainsError) -> DbgrainsError:
        """Build the error for a call that times out while it waits to be retried after `error`."""
        reason = self.reason_for_delay(error)
        if isinstance(reason, NoMemberForKindError | StorageUnavailableError | MessageError | TransactionAbortedError):
            # These name what to fix, which a timeout would hide. Raise a copy, because calls can share the error.
            return reason.again()
        if isinstance(reason, OverloadedError):
            return QueueTimeoutError(
                f"{self._name()} did not start within {self.timeout_s:g} s, despite retries: {reason}",
                waited_s=self.timeout_s,
            )
        if reason.outcome is Outcome.NOT_STARTED:
            summary = f"was not delivered within {self.timeout_s:g} s, so it did not start"
            outcome = Outcome.NOT_STARTED
        else:
            summary = f"got no response within {self.timeout_s:g} s; it may have run"
            outcome = Outcome.MAY_HAVE_RUN
        timeout = RequestTimeoutError(f"{self._name()} {summary}; last: {reason}", outcome=outcome)
        timeout.__cause__ = reason
        return timeout

    def expire(self) -> None:
        """Fail the call because its deadline has passed. Called by its timer."""
        # If a send queue has the call, let it fail the call: only it knows whether the request has left this process.
        self._dispatcher.expire_in_send_queue(self)
        if self.done:
            super().expire()  # only releases the timer
        else:
            outcome = self._dispatcher.discard(self)
            self.fail_without_retry(self._deadline_error(outcome))

    def _deadline_error(self, outcome: Outcome) -> DbgrainsError:
        """Build the error that describes how far the call had got at its deadline.

        `outcome` and the result cover only the last attempt. `fail_without_retry` accounts for the earlier ones.
        """
        # A member that could not decode the call before cannot have run it this time, even if it has not responded.
        host_cannot_decode = isinstance(self.last_error, MessageError) and self.host_id in self.rejected_by
        if outcome is Outcome.MAY_HAVE_RUN and not host_cannot_decode:
            return self._no_response_error()
        is_queued_at_local_grain = self.has_begun is False  # None means unknown
        if is_queued_at_local_grain:
            return turn_not_reached(f"{self._name()}, which had {self.timeout_s:g} s,", "its grain")
        if self.last_error is not None:  # the reason why it was delayed
            return self.retry_timeout_error(self.last_error)
        return RequestTimeoutError(
            f"{self._name()} was not delivered within {self.timeout_s:g} s, so it did not start",
            outcome=Outcome.NOT_STARTED,
        )

    def _no_response_error(self, cause: RequestTimeoutError | None = None) -> RequestTimeoutError:
        """The error for a call that was sent and then timed out. `cause` may report whether it ran."""
        outcome = Outcome.MAY_HAVE_RUN if cause is None else cause.outcome
        where = f" from {self.location.member_id}" if self.location is not None else ""
        known = "it did not start" if outcome is Outcome.NOT_STARTED else "it may have run"
        error = RequestTimeoutError(
            f"{self._name()} got no response{where} within {self.timeout_s:g} s; {known}", outcome=outcome
        )
        error.__cause__ = cause
        return error

    def _name(self) -> str:
        if isinstance(self.message, CallMessage):
            return self.message.method.of(self.identity)
        return f"request {type(self.message).__name__} to {self.kind}/{self.identity:.80}"
