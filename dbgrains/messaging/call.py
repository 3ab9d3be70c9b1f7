"""A grain call on the caller's side: the future that the caller awaits.

Every attempt uses the same `ClusterCall` as its reply target. The error of a failed attempt goes to
`Dispatcher.failed`, which may retry the call. The caller only sees an error that is not retried.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from dbgrains.activation.delivery import Activate
from dbgrains.activation.turn import CURRENT_TURN
from dbgrains.actor.fence import with_header
from dbgrains.actor.future import Future
from dbgrains.actor.process import Headers, turn_not_reached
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
)
from dbgrains.grains.idempotency_key import IDEMPOTENCY_HEADER, UNSURE_HEADER
from dbgrains.grains.method import CallMessage

if TYPE_CHECKING:
    from dbgrains.messaging.dispatcher import Dispatcher, Target
    from dbgrains.messaging.location_cache import CachedLocation


def _is_in_turn(dispatcher: Dispatcher) -> bool:
    turn = CURRENT_TURN.get()
    return (turn is not None and not turn.is_over) or dispatcher.system.workers.is_worker(asyncio.current_task())


class ClusterCall(Future):
    """One object per call, whatever the number of attempts. `number` gives the order in which calls were made."""

    __slots__ = (
        "_dispatcher",
        "call_headers",
        "due",
        "has_key",
        "identity",
        "is_of_last_turn",
        "kind",
        "last_error",
        "message",
        "number",
        "place",
        "refused_by",
        "request_id",
        "timeout_s",
        "unsure",
    )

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
        self.kind = kind
        self.identity = identity
        self.message = message
        self.call_headers = headers
        self.has_key = headers is not None and IDEMPOTENCY_HEADER in headers
        self.is_of_last_turn = dispatcher.activator.starts_late and _is_in_turn(dispatcher)
        """True if a turn has made the call while this member ends its grains."""
        self.timeout_s = timeout_s
        self.number = dispatcher.next_number()
        """Smaller than the number of any later call."""
        self.place: Target | CachedLocation | None = None
        """Member that has the call, or had it last; None for this member, found without a search."""
        self.request_id = 0
        """Id of the request on its link; 0 while no link has it."""
        self.refused_by: tuple[str, ...] = ()
        """Members that couldn't read the call, each as often as it was sent there."""
        self.last_error: DbgrainsError | None = None
        """Reason why the last attempt did not count."""
        self.unsure: DbgrainsError | None = None
        """Error of the first attempt that may have run. The caller must learn of it, whatever later attempts say."""
        self._dispatcher = dispatcher
        self.expire_after(timeout_s)
        self.due: float = self.deadline  # type: ignore[assignment]
        """Time at which the caller stops waiting."""

    @property
    def grain(self) -> tuple[str, str]:
        return self.kind, self.identity

    @property
    def repeatable(self) -> bool:
        """True if the call may run twice, because of its key or its method. It is then sent again even if it may have
        run."""
        return self.has_key or (isinstance(self.message, CallMessage) and self.message.method.repeatable)

    @property
    def via_activator(self) -> bool:
        """True if the activator must handle the request first, also when the grain is active."""
        return self.has_key or type(self.message) is Activate

    def local_message(self) -> object:
        """The message to give to a grain of this process.

        It is a copy if the call has a key: the grain may change its message, and such a call may be sent again.
        """
        if not self.has_key or isinstance(self.message, CallMessage):
            return self.message
        hosted = self._dispatcher.activator.kinds.get(self.kind)
        if hosted is not None and not hosted.kind.copies_messages:
            return self.message
        return self._dispatcher.system.copy_for_wire(self.message)

    def resend_through(self, dispatcher: Dispatcher) -> None:
        """Send the call again through `dispatcher`, that of the next incarnation of this process."""
        self._dispatcher = dispatcher
        self.place = None
        self.request_id = 0
        dispatcher.dispatch(self)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if self._dispatcher.routes and not self.abandoned:
            self._dispatcher.answered(self)
        super().reply(message, headers)

    def fail(self, error: DbgrainsError) -> None:
        if self.abandoned:
            return
        if self.unsure is None and error.outcome is Outcome.MAY_HAVE_RUN:
            self.unsure = error
            if self.has_key:
                self.call_headers = with_header(self.call_headers, UNSURE_HEADER, str(self.timeout_s))
        self.has_begun = None  # the next attempt may go to another member
        if not self._dispatcher.failed(self, error):
            if type(error) is RequestTimeoutError and error.outcome is not Outcome.RAN:
                error = self._no_answer(error)
            self.settle(error)

    def settle(self, error: DbgrainsError) -> None:
        """End with `error`, without asking the dispatcher.

        When an earlier attempt may have run and the last one has not, the caller gets the earlier error instead.
        """
        if self.unsure is not None and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
            last, error = error, self.unsure.again()
            error.add_note(f"It was sent again, and that did not start: {last}")
        super().fail(error)

    def withdraw(self) -> None:
        """Withdraw the call after its caller was cancelled. Another member may begin it before it learns of that."""
        super().cancel()
        self._dispatcher.withdraw(self)

    async def answer(self) -> Any:
        """Wait for the answer, and withdraw the call if the caller is cancelled. A plain `await` doesn't do that."""
        try:
            return await self
        except asyncio.CancelledError:
            self.withdraw()
            raise

    def reason_after(self, error: DbgrainsError) -> DbgrainsError:
        """The reason why the call has not run. That stays the same if `error` leads back to a refusing member."""
        leads_back = isinstance(error, MovedError) and error.member_id in self.refused_by
        return self.last_error if leads_back and self.last_error is not None else error

    def out_of_time(self, error: DbgrainsError) -> DbgrainsError:
        """Error for a caller whose time ends while the call waits for its next attempt after `error`."""
        error = self.reason_after(error)
        if isinstance(error, NoMemberForKindError | StorageUnavailableError | MessageError):
            return error.again()  # this error says more than a timeout
        if isinstance(error, OverloadedError):
            return QueueTimeoutError(
                f"{self._name()} did not start within {self.timeout_s:g} s, although it was sent again: {error}",
                waited_s=self.timeout_s,
            )
        what, outcome = f"found no place within {self.timeout_s:g} s, so it did not start", Outcome.NOT_STARTED
        if error.outcome is not Outcome.NOT_STARTED:
            what, outcome = f"got no answer within {self.timeout_s:g} s; it may have run", Outcome.MAY_HAVE_RUN
        timeout = RequestTimeoutError(f"{self._name()} {what}; last: {error}", outcome=outcome)
        timeout.__cause__ = error
        return timeout

    def expire(self) -> None:
        """End the call at its deadline. The receiver or the outbox may see the deadline first, and call `fail`."""
        self._dispatcher.expire_sent(self)
        if self.abandoned:
            super().expire()
        elif not self._dispatcher.gone(self) and not self._is_with_an_older_member:
            self.settle(self._no_answer())
        elif self.has_begun is False:
            self.settle(turn_not_reached(f"{self._name()}, which had {self.timeout_s:g} s,", "its grain"))
        elif self.last_error is not None:
            self.settle(self.out_of_time(self.last_error))
        else:
            self.settle(
                RequestTimeoutError(
                    f"{self._name()} found no place within {self.timeout_s:g} s, so it did not start",
                    outcome=Outcome.NOT_STARTED,
                )
            )

    @property
    def _is_with_an_older_member(self) -> bool:
        """True if the last attempt went to a member that can't read the call, as it has said before."""
        is_unread = isinstance(self.last_error, MessageError)
        return is_unread and self.place is not None and self.place.member_id in self.refused_by

    def _no_answer(self, cause: RequestTimeoutError | None = None) -> RequestTimeoutError:
        """Error for a deadline that passed after the call was sent. `cause` may know whether it ran."""
        outcome = Outcome.MAY_HAVE_RUN if cause is None else cause.outcome
        where = f" from {self.place.member_id}" if self.place is not None else ""
        known = "it did not start" if outcome is Outcome.NOT_STARTED else "it may have run"
        error = RequestTimeoutError(
            f"{self._name()} got no answer{where} within {self.timeout_s:g} s; {known}", outcome=outcome
        )
        error.__cause__ = cause
        return error

    def _name(self) -> str:
        if isinstance(self.message, CallMessage):
            return self.message.method.of(self.identity)
        return f"request {type(self.message).__name__} to {self.kind}/{self.identity:.80}"

    def __repr__(self) -> str:
        return f"ClusterCall({self.kind}/{self.identity}, #{self.number}, {'done' if self.abandoned else 'pending'})"
