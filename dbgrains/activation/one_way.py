"""One-way calls at their receiver: a call is answered when it is accepted, which is long before it runs.

A call is accepted when it is in the mailbox. One whose caller has gone on (see `cluster.store_and_forward`) is accepted
while it still stands in the waiting line, and then has no deadline any more.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple

from dbgrains.actor.mailbox import Mailbox
from dbgrains.actor.mailbox.backpressure import Place
from dbgrains.actor.process import ABANDONED, Headers, ReplyTo
from dbgrains.errors import DbgrainsError, Outcome

SENT_ON_HEADER: Final = "dbgrains-sent-on"
"""Marks a one-way call that an activation had accepted before it ended. The next one accepts it also without room."""

TOLD_BY_HEADER: Final = "dbgrains-told-by"
"""The mark of the grain that has made a one-way call, and may go on before it is accepted: see `store_and_forward`."""


class OnewaySender(ReplyTo):
    """The sender of a one-way call: gets its answer when the call is accepted, and nothing that comes later.

    `send_on` is called when the activation ends before it has begun a call that it has accepted, and the next one
    doesn't take it.
    """

    __slots__ = ("_reply", "_send_on", "_sender", "is_accepted", "is_in_line")

    def __init__(self, sender: ReplyTo, reply: object, send_on: Callable[[], None]) -> None:
        sender.begins()  # the call may be accepted at any moment from now on
        self._sender: ReplyTo | None = sender
        self._reply = reply
        self._send_on = send_on
        self.is_accepted = False
        """True if the caller has its answer already, so that the call must not get lost."""
        self.is_in_line = False
        """True while the call waits for room in the mailbox. Its caller waits as long, so that it sends no faster than
        the grain takes the calls."""

    def accept(self) -> None:
        """Answer: the call is in the mailbox, or has begun. Does nothing if it was refused or cancelled before."""
        if self.is_in_line or (self._sender is not None and self._sender.waits_until == ABANDONED):
            return
        sender, self._sender = self._sender, None
        if sender is not None:
            self.is_accepted = True
            sender.reply(self._reply)

    def leave_line(self) -> None:
        """Accept the call, also if its caller waits for room."""
        self.is_in_line = False
        self.accept()

    def begins(self) -> None:
        self.leave_line()  # it may have got room in this step, and its turn must not have the caller's deadline

    @property
    def abandoned(self) -> bool:
        return self._sender is not None and self._sender.abandoned

    @property
    def waits_until(self) -> float | None:
        return self._sender.waits_until if self.is_in_line and self._sender is not None else None

    def reply(self, message: object, headers: Headers | None = None) -> None:
        self.accept()

    def fail(self, error: DbgrainsError) -> None:
        sender, self._sender = self._sender, None
        if sender is not None:
            sender.fail(error)
        elif self.is_accepted and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
            self.is_accepted = False
            self._send_on()

    def pid(self) -> Any:
        raise TypeError("a one-way call has no sender that could be addressed")


class OnewayLine:
    """The one-way calls that wait for room in one mailbox, and are not accepted yet."""

    __slots__ = ("_box", "_passed", "_waiting")

    def __init__(self, box: Mailbox) -> None:
        self._box = box
        self._waiting: OrderedDict[OnewaySender, tuple[str | None, Place[Any]]] = OrderedDict()
        """With the marks of the grains that have made them, oldest first."""
        self._passed = 0
        """Accepted calls that have left the line for the mailbox, since the last caller went on for that."""

    def add(self, sender: OnewaySender, headers: Headers, place: Place[Any]) -> None:
        """Note a call that was added to the waiting line at `place`, or was refused there."""
        assert place.admitted is not None
        place.admitted.add_done_callback(partial(self._left, sender))
        if sender.is_in_line or place.line is None:
            sender.is_in_line = True
            self._waiting[sender] = headers.get(TOLD_BY_HEADER), place

    def accept_buffered(self, marks: Collection[str] | None) -> None:
        """Accept the calls of the grains with these marks. None: of all grains."""
        for sender, (mark, _) in list(self._waiting.items()):
            if mark is not None and (marks is None or mark in marks):
                self._accept(sender)

    def _accept(self, sender: OnewaySender) -> None:
        _, place = self._waiting[sender]
        if place.line is not None:  # otherwise `_left` is about to be called
            del self._waiting[sender]
            place.end_deadline()
            sender.leave_line()

    def _left(self, sender: OnewaySender, admitted: asyncio.Future[None]) -> None:
        """Answer a call that has got room in the mailbox, or the error that says why not.

        Callers that wait behind very many accepted calls would run out of time. So one of them goes on for every two of
        those. In a circle of grains its call may cause more than two others. So in a line that would fill n mailboxes,
        one goes on for every n calls, and the line stops growing.
        """
        if self._waiting.pop(sender, None) is None:
            self._passed += 1
            mailboxes = len(self._box.line or ()) // max(1, len(self._box))
            if self._waiting and self._passed >= max(2, mailboxes):
                self._passed = 0
                self._accept(next(iter(self._waiting)))
        sender.is_in_line = False
        error = None if admitted.cancelled() else admitted.exception()
        if isinstance(error, DbgrainsError):
            sender.fail(error)
        else:
            sender.accept()


class OwnLine(NamedTuple):
    """Stored in the context of a grain that lets calls wait outside its mailbox, as a topic does."""

    accept_buffered: Callable[[Collection[str]], None]
