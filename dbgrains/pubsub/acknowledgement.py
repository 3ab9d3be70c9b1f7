"""Acknowledgement: decides when a subscriber has handled one message of a topic.

The subscriber gets an `AckSender` as the sender of the message, and so does each actor to which it is forwarded. The
message is handled when all of them are done with it, or when the subscriber has answered. The first error ends it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from dbgrains.actor.process import Headers, Keeper, ReplyTo, comes_from_a_turn
from dbgrains.errors import DbgrainsError, NoReplyError, Outcome, RequestCancelledError
from dbgrains.remote.link import NO_CALLER

if TYPE_CHECKING:
    from dbgrains.actor.pid import PID
    from dbgrains.pubsub.subscriber_queue import BatchProgress


class MessageAck:
    """The waiting side of one message. It passes the end of the message on to the `BatchProgress`, once."""

    __slots__ = ("error", "has_begun", "is_kept", "is_over", "open_senders", "position", "progress")

    def __init__(self, progress: BatchProgress | None = None, position: int = 0) -> None:
        self.progress = progress
        """None while the turn runs in the step of its queue, which looks at what came of it itself."""
        self.position = position
        """The place of the message in its delivery. Messages may end in another order."""
        self.open_senders = 0
        """Actors that have got the message, and are not done with it."""
        self.has_begun = False
        self.is_over = False
        self.is_kept = False
        """The subscriber's turn has ended well. The message waits for a later answer, or for other actors."""
        self.error: DbgrainsError | None = None

    def end(self, error: DbgrainsError | None) -> None:
        if self.is_over:
            return
        self.is_over = True
        self.error = error
        if self.progress is not None:
            self.progress.turn_ended(self.position, error, was_kept=self.is_kept)

    def keep(self) -> None:
        """Note that the subscriber's turn has ended before the message has."""
        if not self.is_over and not self.is_kept:
            self.is_kept = True
            if self.progress is not None:
                self.progress.turn_kept()

    def sender_done(self, error: DbgrainsError | None) -> None:
        self.open_senders -= 1
        if error is not None or not self.open_senders:
            self.end(error)


class AckSender(ReplyTo):
    """The sender that one actor sees. That actor is done when its turn ends, unless it keeps this to answer later."""

    __slots__ = ("_is_done", "_is_forwarded", "_is_kept", "_keeper_ends", "ack")

    def __init__(self, ack: MessageAck, *, is_forwarded: bool = False) -> None:
        ack.open_senders += 1
        self.ack = ack
        self._is_forwarded = is_forwarded
        """False for the sender of the subscriber itself."""
        self._is_done = False
        self._is_kept = False
        self._keeper_ends: asyncio.Event | None = None
        """Event that is set when the actor that has kept this sender stops or restarts."""

    def _done(self, error: DbgrainsError | None) -> None:
        if not self._is_done:
            self._is_done = True
            self.ack.sender_done(error)
            if not self._is_forwarded:
                self.ack.keep()

    def reply(self, message: object, headers: Headers | None = None) -> None:
        """Ignore what the answer says: it only counts that there is one."""
        if not self._is_forwarded:
            self.ack.end(None)
        self._done(None)

    def no_reply(self, error: Callable[[], DbgrainsError]) -> None:
        self._done(None)

    def fail(self, error: DbgrainsError) -> None:
        self._done(None if isinstance(error, NoReplyError) else error)  # its turn was in another process

    def begins(self) -> None:
        self.ack.has_begun = True

    def kept(self, by: Keeper | None) -> None:
        self._is_kept = True
        if by is not None:
            self._keeper_ends = by.cancellation
        if not self._is_forwarded:
            self.ack.keep()

    def for_next_receiver(self) -> ReplyTo:
        return AckSender(self.ack, is_forwarded=True)

    def __del__(self) -> None:
        """Count a sender that can't be answered any more. Runs in any thread, and at any time."""
        if self._is_done or self.ack.is_over:
            return
        progress = self.ack.progress
        if progress is None:  # still in the step of the queue, which has not looked at the message yet
            self.ack.sender_done(None)
        else:
            progress.call_soon(partial(self.ack.sender_done, self._error_when_dropped(progress)))

    def _error_when_dropped(self, progress: BatchProgress) -> DbgrainsError | None:
        """None if the handler has only looked at the sender, or middleware has not passed the message on."""
        if not self._is_kept and not self._is_forwarded:
            return RequestCancelledError("the message was thrown away before its turn had ended")
        if progress.ordered and self._keeper_ends is not None and self._keeper_ends.is_set():
            text = "its handler has kept context.sender, and was stopped or restarted before it answered"
            return RequestCancelledError(text, outcome=Outcome.RAN)
        return None

    def refuse_cycle(self, error: Callable[[], DbgrainsError]) -> bool:
        """Let the message wait until the subscriber's turn has ended: the `Deliverer` tells the publisher."""
        return False

    def pid(self) -> PID:
        """The PID for answers that the handler sends by itself. They are dropped, too."""
        return NO_CALLER

    @property
    def abandoned(self) -> bool:
        progress = self.ack.progress
        return progress is not None and progress.is_abandoned and not (self.ack.has_begun and progress.is_handed_back)

    @property
    def is_answered(self) -> bool:
        return self.ack.is_over and (self.ack.error is None or comes_from_a_turn(self.ack.error))

    @property
    def keeps_order(self) -> bool:
        return True
