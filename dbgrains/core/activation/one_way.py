"""The receiving side of one-way calls, which are acknowledged when they are accepted, before they run.

Normally a call is accepted when it enters the mailbox, so a full mailbox applies backpressure to the caller. If the
sender has buffered the call and moved on (`messaging/store_and_forward.py`), the call is accepted while it is still in
the wait queue, and loses its deadline.

No caller retries an accepted call, so the receiver is responsible for it from then on:

    arrival         `TypedCell._post_oneway` replaces the caller with a `OnewaySender`
    full mailbox    `OnewayLine` withholds the acknowledgement
    its turn        the result is discarded, and an error is only logged (`failures.py`)
    deactivation    a call that has not started goes to the next activation, or to `Activator.resend_oneway`
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from dbgrains.actor.mailbox import Mailbox, Queued
from dbgrains.actor.mailbox.backpressure import WaitEntry
from dbgrains.actor.process import ABANDONED, Headers, ReplyTo, Sender
from dbgrains.errors import DbgrainsError, Outcome
from dbgrains.model.headers import ONEWAY_CALLER_HEADER, RESENT_HEADER
lazy from dbgrains.actor.pid import PID


class OnewaySender(ReplyTo):
    """The sender of a one-way call. It acknowledges the call on acceptance, and ignores the result.

    `resend` resends the call if the activation stops before running it, and cannot hand it to a local successor.
    """

    __slots__ = ("_acknowledgement", "_resend", "_sender", "is_accepted", "is_in_line")

    def __init__(self, sender: ReplyTo, reply: object, resend: Callable[[], None]) -> None:
        sender.begins()  # the call may be accepted at any moment from now on
        self._sender: ReplyTo | None = sender
        self._acknowledgement = reply
        self._resend = resend
        self.is_accepted = False
        """True once the caller has its acknowledgement. From then on the call must not be lost."""
        self.is_in_line = False
        """True while the call is in the wait queue and its caller is still blocked."""

    def accept(self) -> None:
        """Acknowledge the call, unless it is still in the wait queue, or was rejected or cancelled."""
        if self.is_in_line or (self._sender is not None and self._sender.waits_until == ABANDONED):
            return
        sender, self._sender = self._sender, None
        if sender is not None:
            self.is_accepted = True
            sender.reply(self._acknowledgement)

    def enter_line(self, headers: Headers | None) -> None:
        """Withhold the acknowledgement, unless this or an earlier activation has already accepted the call."""
        self.is_in_line = not self.is_accepted and RESENT_HEADER not in (headers or ())

    def leave_line(self) -> None:
        """Acknowledge the call even if it is still in the wait queue."""
        self.is_in_line = False
        self.accept()

    def begins(self) -> None:
        self.leave_line()  # its turn must not inherit the caller's deadline

    @property
    def abandoned(self) -> bool:
        return self._sender is not None and self._sender.abandoned

    @property
    def waits_until(self) -> float | None:
        return self._sender.waits_until if self.is_in_line and self._sender is not None else None

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.accept()

    def fail(self, error: DbgrainsError) -> None:
        """Pass the error to a caller that still waits. Resend an accepted call if it is certain not to have run."""
        sender, self._sender = self._sender, None
        if sender is not None:
            sender.fail(error)
        elif self.is_accepted and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
            self.is_accepted = False
            self._resend()

    def pid(self) -> PID:
        raise TypeError("a one-way call has no sender that could be addressed")


def is_accepted_oneway(sender: Sender) -> bool:
    return type(sender) is OnewaySender and sender.is_accepted


class OnewayLine:
    """The unacknowledged one-way calls in the wait queue of one full mailbox. Their callers are blocked."""

    __slots__ = ("_box", "_passed", "_waiting")

    def __init__(self, box: Mailbox) -> None:
        self._box = box
        self._waiting: OrderedDict[OnewaySender, tuple[str | None, WaitEntry[Queued]]] = OrderedDict()
        """Oldest first, each with the *mark* of its calling grain: the value of `ONEWAY_CALLER_HEADER`."""
        self._passed = 0
        """How many accepted calls have entered the mailbox since a blocked caller was last released early."""

    def add(self, sender: OnewaySender, headers: Headers, entry: WaitEntry[Queued]) -> None:
        """Track a call that has entered the wait queue, or was rejected by it."""
        assert entry.admitted is not None
        entry.admitted.add_done_callback(partial(self._left_queue, sender))
        was_rejected = entry.line is None
        if sender.is_in_line or was_rejected:
            # A rejection reaches `_left_queue` only in the next iteration. Until then, `accept` must do nothing.
            sender.is_in_line = True
            self._waiting[sender] = headers.get(ONEWAY_CALLER_HEADER), entry

    def accept_buffered(self, marks: Collection[str] | None) -> None:
        """Accept the calls from the grains with these marks, or from all grains if `marks` is None."""
        for sender, (mark, _) in list(self._waiting.items()):
            if mark is not None and (marks is None or mark in marks):
                self._accept(sender)

    def _accept(self, sender: OnewaySender) -> None:
        _, entry = self._waiting[sender]
        if entry.line is not None:  # otherwise `_left_queue` is about to be called
            del self._waiting[sender]
            entry.end_deadline()
            sender.leave_line()

    def _left_queue(self, sender: OnewaySender, admitted: asyncio.Future[None]) -> None:
        """Acknowledge a call that has entered the mailbox, or fail it if it was rejected."""
        was_accepted = self._waiting.pop(sender, None) is None
        if was_accepted:
            self._release_blocked_caller_if_due()
        sender.is_in_line = False
        error = None if admitted.cancelled() else admitted.exception()
        if isinstance(error, DbgrainsError):
            sender.fail(error)
        else:
            sender.accept()

    def _release_blocked_caller_if_due(self) -> None:
        """Count an accepted call that has left the wait queue, and periodically accept the oldest blocked call.

        A caller that is blocked behind very many accepted calls would time out. So one blocked caller is released for
        every two accepted calls that move on. In a cycle of grains, each released call may cause more than two new
        ones. If the wait queue would fill n mailboxes, the ratio is therefore one in n, which stops the queue from
        growing.
        """
        self._passed += 1
        mailboxes = len(self._box.line or ()) // max(1, len(self._box))
        if self._waiting and self._passed >= max(2, mailboxes):
            self._passed = 0
            self._accept(next(iter(self._waiting)))


class OwnLine(NamedTuple):
    """Stored in the context of a grain that has a wait queue outside its mailbox, as a topic does."""

    accept_buffered: Callable[[Collection[str]], None]
