"""BatchingMailbox: gives an actor all messages that have gathered as one batch.

Use it for actors whose work is cheaper in bulk: one write for a hundred messages. The mailbox never waits for a batch
to fill. A batch holds what arrived while the actor was busy or not yet scheduled.

    props.with_mailbox(batching(100))
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dbgrains.actor.fence import GatedHeaders
from dbgrains.actor.future import Future
from dbgrains.actor.mailbox import Envelope, Mailbox, MailboxFactory, Queued, SeesAll
from dbgrains.actor.mailbox.wrapper import MailboxWrapper
from dbgrains.actor.messages import Lifecycle, PoisonPill
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, Keeper, ReplyTo, is_abandoned, turn_not_reached
from dbgrains.actor.reply import PassedOnReply
from dbgrains.config import check_count
from dbgrains.errors import DbgrainsError, GrainError
from dbgrains.util.clock import Clock, SystemClock


@dataclass(frozen=True, slots=True)
class MessageBatch:
    """Messages that an actor receives at once: one or more, in the order in which they arrived.

    The answer of the turn (`context.respond`, or a return value) answers every request in the batch. To answer a single
    request, use the sender of its envelope. A request without an answer fails like that of any turn.
    In a grain these senders answer only while that grain may act, also after `forward`.
    """

    envelopes: tuple[Envelope, ...]

    @property
    def messages(self) -> list[object]:
        """Messages without senders and headers."""
        return [envelope.message for envelope in self.envelopes]

    def __len__(self) -> int:
        return len(self.envelopes)


class BatchReply(ReplyTo):
    """Sender of a batch: answers all requests in it.

    It is never `abandoned`: a batch also holds messages without a waiting caller, and these must run.
    """

    __slots__ = ("_askers", "_has_sends", "_is_answered", "_waiting", "answer")

    def __init__(self, waiting: Sequence[ReplyTo], askers: Sequence[PID], *, has_sends: bool = False) -> None:
        self._has_sends = has_sends
        """True if the batch also has messages for which no caller waits."""
        self._waiting = waiting
        self._askers = askers
        """Actors that get the answer as a message."""
        self._is_answered = False
        self.answer: Callable[[PID, object, Headers | None], None]
        """Sends an answer to an actor. Set when the turn begins."""

    def reply(self, message: object, headers: Headers | None = None) -> None:
        for sender in self._waiting:
            sender.reply(message, headers)
        if not self._is_answered:
            self._is_answered = True
            for asker in self._askers:
                self.answer(asker, message, headers)

    def fail(self, error: DbgrainsError) -> None:
        for sender in self._waiting:
            sender.fail(error.again() if isinstance(error, GrainError) else error)  # a copy for each caller

    def begins(self) -> None:
        for sender in self._waiting:
            sender.begins()

    def kept(self, by: Keeper | None) -> None:
        for sender in self._waiting:
            sender.kept(by)

    @property
    def is_answered(self) -> bool:
        return all(sender.is_answered for sender in self._waiting)

    @property
    def hides_errors(self) -> bool:
        return self._has_sends or any(sender.hides_errors for sender in self._waiting)

    @property
    def callers(self) -> Sequence[ReplyTo]:
        """Senders of the requests in the batch."""
        return self._waiting

    def pid(self) -> PID:
        senders: list[PID | ReplyTo] = [*self._askers, *self._waiting]
        if len(senders) == 1:
            return senders[0] if isinstance(senders[0], PID) else senders[0].pid()
        raise TypeError(f"{len(senders)} requests wait for this batch; take the pid of one envelope's sender")


class BatchingMailbox(MailboxWrapper):
    """Mailbox whose `pop` returns up to `batch_max` messages as one MessageBatch.

    PoisonPill and ReceiveTimeout are not put into a batch; they keep their place in the order. A request is left out if
    its deadline has passed or its caller has given up.
    """

    __slots__ = ("_clock", "batch_max")

    def __init__(self, batch_max: int, inner: Mailbox, clock: Clock) -> None:
        super().__init__(inner)
        self.batch_max = batch_max
        self._clock = clock

    def pop(self) -> Queued | None:
        envelopes: list[Envelope] = []
        waiting: list[ReplyTo] = []
        askers: list[PID] = []
        now = self._clock.now()
        while len(envelopes) < self.batch_max and (item := self.inner.pop()) is not None:
            message, sender, headers, deadline = item
            if isinstance(message, PoisonPill | Lifecycle):
                if not envelopes:
                    return item
                self.inner.push_front(item)
                break
            if isinstance(sender, ReplyTo):
                if is_abandoned(sender, deadline, now):
                    sender.fail(turn_not_reached(type(message).__name__, "an actor that takes batches"))
                    continue
                if isinstance(sender, Future):
                    sender.copies = True  # one answer to the batch goes to several callers
                waiting.append(sender)
                sender = PassedOnReply.of("an actor that takes batches", sender)
            elif sender is not None:
                askers.append(sender)
            envelopes.append(Envelope(message, sender, headers, deadline))
        if not envelopes:
            return None
        reply = BatchReply(waiting, askers, has_sends=len(waiting) < len(envelopes)) if waiting or askers else None
        return MessageBatch(tuple(envelopes)), reply, _common_headers(envelopes), None

    def push_front(self, item: Queued) -> None:
        if isinstance(item[0], MessageBatch):
            callers = list(item[1].callers) if isinstance(item[1], BatchReply) else []  # no turn has run for them
            for envelope in reversed(item[0].envelopes):
                is_request = callers and isinstance(envelope.sender, ReplyTo)
                self.inner.push_front(envelope._replace(sender=callers.pop()) if is_request else envelope)
        else:
            self.inner.push_front(item)


def _common_headers(envelopes: Sequence[Envelope]) -> Headers | None:
    """Headers that name the sender of a batch, if one actor has sent all of it. Its own timers leave an actor idle."""
    cells = {one.headers.cell if type(one.headers) is GatedHeaders else None for one in envelopes}
    cell = cells.pop()
    return None if cells or cell is None else GatedHeaders.of(cell, None)


def batching(batch_max: int, inner: MailboxFactory = Mailbox, clock: Clock | None = None) -> SeesAll:
    """Return a factory of batching mailboxes. `clock` is needed only if the system does not use the real one."""
    check_count("batch_max", batch_max)
    used_clock = clock or SystemClock()
    return SeesAll(lambda: BatchingMailbox(batch_max, inner(), used_clock))
