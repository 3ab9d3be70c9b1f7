"""A mailbox that delivers all queued messages as one batch.

Use it when work is cheaper in bulk, such as one write for a hundred messages. The mailbox never waits for a batch to
fill: a batch holds what arrived while the actor was busy or waiting for a worker.

    props.with_mailbox(batching(100))
"""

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

    __slots__ = ("_actor_senders", "_callers", "_has_response", "_has_sends", "respond")

    def __init__(self, waiting: Sequence[ReplyTo], askers: Sequence[PID], *, has_sends: bool = False) -> None:
        self._has_sends = has_sends
        """True if the batch also has messages without a waiting caller."""
        self._callers = waiting
        self._actor_senders = askers
        """The actors that get the response as a message."""
        self._has_response = False
        self.respond: Callable[[PID, object, Headers | None], None]
        """Sends a response to an actor. The cell sets it when the turn starts."""

    def reply(self, message: object, headers: Headers | None = None) -> None:
        for sender in self._callers:
            sender.reply(message, headers)
        if not self._has_response:
            self._has_response = True
            for asker in self._actor_senders:
                self.respond(asker, message, headers)

    def fail(self, error: DbgrainsError) -> None:
        for sender in self._callers:
            sender.fail(error.again() if isinstance(error, GrainError) else error)  # a copy for each caller

    def begins(self) -> None:
        for sender in self._callers:
            sender.begins()

    def kept(self, by: Keeper | None) -> None:
        for sender in self._callers:
            sender.kept(by)

    @property
    def has_response(self) -> bool:
        return all(sender.has_response for sender in self._callers)

    @property
    def hides_errors(self) -> bool:
        return self._has_sends or any(sender.hides_errors for sender in self._callers)

    @property
    def callers(self) -> Sequence[ReplyTo]:
        """The senders of the requests in the batch."""
        return self._callers

    def pid(self) -> PID:
        senders: list[PID | ReplyTo] = [*self._actor_senders, *self._callers]
        if len(senders) == 1:
            return senders[0] if isinstance(senders[0], PID) else senders[0].pid()
        raise TypeError(f"{len(senders)} requests wait for this batch; call pid() on the sender of one envelope")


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
        """Return the next batch as one mailbox item, whose sender responds to all senders in the batch."""
        envelopes: list[Envelope] = []
        callers: list[ReplyTo] = []  # they await a response or an error
        actor_senders: list[PID] = []  # they get the response as a message
        now = self._clock.now()
        while len(envelopes) < self.batch_max:
            item = self.inner.pop()
            if item is None:
                break
            message, sender, headers, deadline = item
            if isinstance(message, PoisonPill | Lifecycle):  # it needs its own turn, after the messages before it
                if not envelopes:
                    return item
                self.inner.push_front(item)
                break
            sender_for_handler = sender
            if isinstance(sender, ReplyTo):
                if is_abandoned(sender, deadline, now):
                    sender.fail(turn_not_reached(type(message).__name__, "a batching actor"))
                    continue
                if isinstance(sender, Future):
                    sender.copies = True  # several callers share the batch's response
                callers.append(sender)
                # If the handler fails this request with a "not started" error, the caller would retry a request that
                # has had its turn. The wrapper rewrites such errors.
                sender_for_handler = PassedOnReply.of("a batching actor", sender)
            elif sender is not None:
                actor_senders.append(sender)
            envelopes.append(Envelope(message, sender_for_handler, headers, deadline))
        if not envelopes:
            return None
        batch_sender = None
        if callers or actor_senders:
            batch_sender = BatchReply(callers, actor_senders, has_sends=len(callers) < len(envelopes))
        batch_deadline = None  # one caller's timeout must not drop the other messages
        return MessageBatch(tuple(envelopes)), batch_sender, _common_headers(envelopes), batch_deadline

    def push_front(self, item: Queued) -> None:
        """Undo `pop`: put the messages of a batch back one by one."""
        message, sender, _, _ = item
        if not isinstance(message, MessageBatch):
            self.inner.push_front(item)
            return
        # No turn has run, so each request gets its unwrapped sender back. `callers` is in the order of the envelopes.
        callers = list(sender.callers) if isinstance(sender, BatchReply) else []
        for envelope in reversed(message.envelopes):
            if callers and isinstance(envelope.sender, ReplyTo):
                self.inner.push_front(envelope._replace(sender=callers.pop()))
            else:
                self.inner.push_front(envelope)


def _common_headers(envelopes: Sequence[Envelope]) -> Headers | None:
    """Identify the sender if one actor has sent the whole batch, so that an actor's own timers do not reset its idle
    time.
    """
    cells = {envelope.headers.cell if type(envelope.headers) is FencedHeaders else None for envelope in envelopes}
    cell = cells.pop()
    if cells or cell is None:  # there are several senders, or the only one is unknown
        return None
    return FencedHeaders.of(cell, None)


def batching(batch_max: int, inner: MailboxFactory = Mailbox, clock: Clock | None = None) -> SeesAll:
    """Return a factory of batching mailboxes. Pass `clock` only if the system uses a custom clock."""
    check_count("batch_max", batch_max)
    used_clock = clock or SystemClock()
    return SeesAll(lambda: BatchingMailbox(batch_max, inner(), used_clock))
