"""A mailbox that delivers all queued messages as one batch.

Use it when work is cheaper in bulk, such as one write for a hundred messages. The mailbox never waits for a batch to
fill: a batch holds what arrived while the actor was busy or waiting for a worker.

    props.with_mailbox(batching(100))
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dbgrains.actor.fence import FencedHeaders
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
    """One or more messages that an actor receives in a single turn, in arrival order.

    The turn's response (its return value or `context.respond`) goes to every request in the batch. To respond to a
    single request, use the sender of its envelope. A request without a response fails as usual. In a grain, these
    senders are fenced by the grain's lease, even after `forward`.
    """

    envelopes: tuple[Envelope, ...]

    @property
    def messages(self) -> list[object]:
        """The messages without their senders and headers."""
        return [envelope.message for envelope in self.envelopes]

    def __len__(self) -> int:
        return len(self.envelopes)


class BatchReply(ReplyTo):
    """The sender of a batch, which responds to all its requests.

    It is never `abandoned`, because a batch can also hold plain messages, and those must run.
    """

    __slots__ = ("_actor_senders", "_has_response", "_has_sends", "_waiting", "respond")

    def __init__(self, waiting: Sequence[ReplyTo], askers: Sequence[PID], *, has_sends: bool = False) -> None:
        self._has_sends = has_sends
        """True if the batch also has messages without a waiting caller."""
        self._waiting = waiting
        self._actor_senders = askers
        """The actors that get the response as a message."""
        self._has_response = False
        self.respond: Callable[[PID, object, Headers | None], None]
        """Sends a response to an actor. The cell sets it when the turn starts."""

    def reply(self, message: object, headers: Headers | None = None) -> None:
        for sender in self._waiting:
            sender.reply(message, headers)
        if not self._has_response:
            self._has_response = True
            for asker in self._actor_senders:
                self.respond(asker, message, headers)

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
    def has_response(self) -> bool:
        return all(sender.has_response for sender in self._waiting)

    @property
    def hides_errors(self) -> bool:
        return self._has_sends or any(sender.hides_errors for sender in self._waiting)

    @property
    def callers(self) -> Sequence[ReplyTo]:
        """The senders of the requests in the batch."""
        return self._waiting

    def pid(self) -> PID:
        senders: list[PID | ReplyTo] = [*self._actor_senders, *self._waiting]
        if len(senders) == 1:
            return senders[0] if isinstance(senders[0], PID) else senders[0].pid()
        raise TypeError(f"{len(senders)} requests wait for this batch; take the pid of one envelope's sender")


class BatchingMailbox(MailboxWrapper):
    """A mailbox whose `pop` returns up to `batch_max` messages as one `MessageBatch`.

    PoisonPill and ReceiveTimeout are not batched, and keep their position. Timed-out and cancelled requests are
    dropped.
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
                    sender.fail(turn_not_reached(type(message).__name__, "a batching actor"))
                    continue
                if isinstance(sender, Future):
                    sender.copies = True  # several callers share the batch's response
                waiting.append(sender)
                sender = PassedOnReply.of("a batching actor", sender)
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
    """Identify the sender if one actor has sent the whole batch, so that an actor's own timers do not reset its idle
    time.
    """
    cells = {one.headers.cell if type(one.headers) is FencedHeaders else None for one in envelopes}
    cell = cells.pop()
    return None if cells or cell is None else FencedHeaders.of(cell, None)


def batching(batch_max: int, inner: MailboxFactory = Mailbox, clock: Clock | None = None) -> SeesAll:
    """Return a factory of batching mailboxes. Pass `clock` only if the system uses a custom clock."""
    check_count("batch_max", batch_max)
    used_clock = clock or SystemClock()
    return SeesAll(lambda: BatchingMailbox(batch_max, inner(), used_clock))
