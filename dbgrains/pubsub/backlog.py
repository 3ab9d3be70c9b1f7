"""Backlog: the messages that a topic has accepted, until all its subscribers are done with them.

Start reading at `Backlog.publish`. It numbers a batch and takes it; `fan_out` sends it. A subscriber is done with a
batch when it has handled it (`settle`), or when it will never get the rest of it (`lost`). While the backlog is full,
publishers wait in line for room. There is room again when the fastest subscriber has handled a batch, but not when one
subscriber has lost it: the others would be sent more than they can take, and lose messages as well.

A publisher that waits until its messages are delivered is answered when all subscribers are done. A subscriber whose
turn itself waits for the batch is left out (`note_cycle`): neither would go on otherwise.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from dbgrains.actor.process import CHAIN_HEADER
from dbgrains.actor.waiting_line import FullQueue, WaitingLine
from dbgrains.errors import DbgrainsError, FencedError, NotHereError, Outcome, RequestCancelledError, RequestError
from dbgrains.grains.one_way import TOLD_BY_HEADER
from dbgrains.logger import get_logger
from dbgrains.pubsub.messages import (
    FAILURES_MAX,
    ONLY_ASKS_HEADER,
    DeliveryFailure,
    Published,
    SubscriberFailing,
    SubscriberRemoved,
    TopicDeadLetter,
)

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers, ReplyTo
    from dbgrains.pubsub.messages import Content, Publish
    from dbgrains.pubsub.runtime import TopicRuntime
    from dbgrains.pubsub.subscriber_store import OpenedTopic
    from dbgrains.pubsub.subscribers import Subscriber, Subscribers

log = get_logger(__name__)

TOPIC_ENDED: Final = "the topic ended before it knew that the subscriber had handled it; the subscriber may still do so"


class HeldPublish(NamedTuple):
    """A publish that waits for room in its topic."""

    publish: Publish
    sender: ReplyTo | None
    call_chain: str | None
    """The calls that wait for the sender."""

    key: bytes = b""
    """Stands for its idempotency key and its messages, if a topic is to keep that with them."""

    told_by: str | None = None
    """The mark of the publishing grain, if that may go on before the publish is accepted."""

    unsure_since: float = inf
    """Time at which it was first sent, as long as a topic has to find out whether it has the messages already."""

    def has_given_up(self) -> bool:
        """True if its publisher waits no more, so that it need not be accepted.

        The sender is told all the same: that of an idempotency key would wait for this publish for ever.
        """
        if self.sender is None or not self.sender.abandoned:
            return False
        self.sender.fail(RequestCancelledError("its publisher gave up before there was room; nothing was published"))
        return True


def refuse_unknown(topic: str, sender: ReplyTo | None) -> None:
    """Answer a publish that only asks for the result of an earlier one, which the topic doesn't know."""
    if sender is not None:
        sender.knows_key()  # or this answer would be repeated to a publisher that decides to publish again
        text = (
            f"topic {topic!r} doesn't know this batch: it has moved, or has forgotten the key "
            "(ClusterConfig.idempotency_ttl_s). The batch may have been published; it was not published again"
        )
        sender.fail(RequestError(text, outcome=Outcome.MAY_HAVE_RUN))


class Failing(Protocol):
    """A subscriber that has not handled a message."""

    key: str
    attempts: int
    timeouts: int
    unsure_until: int


class FailureReports:
    """Tells of messages that subscribers of one topic did not handle, and makes dead letters of them."""

    def __init__(self, topic: str, epoch: int, runtime: TopicRuntime) -> None:
        self.topic = topic
        self.epoch = epoch
        self._runtime = runtime

    def report_failure(
        self, subscriber: Failing, part: BatchSlice, count: int, error_type: str, text: str, *, overdue: int = 0
    ) -> None:
        """Tell the publisher, the log and the event stream that `count` messages were not handled. `overdue` of them
        still wait for the subscriber, and so are not counted as failed."""
        self._runtime.statistics.failed += count - overdue
        part.batch.failed_for(DeliveryFailure(subscriber.key, part.sequence, count, error_type, text, overdue))
        self.publish_failure(subscriber, error_type, text)
        about = {
            "topic": self.topic, "epoch": self.epoch, "subscriber": subscriber.key, "sequence": part.sequence,
            "attempts": subscriber.attempts, "text": text[:200],
        }  # fmt: skip
        for event, number in (("topic messages not delivered", count - overdue), ("subscriber hangs", overdue)):
            if number:
                self._runtime.summary.warning(
                    event, {**about, "count": number}, member=self._runtime.system.id, error=error_type
                )

    def publish_failure(self, subscriber: Failing, error_type: str, text: str) -> None:
        """Tell the event stream that a subscriber fails."""
        log.debug(
            "subscriber failed", member=self._runtime.system.id, topic=self.topic, epoch=self.epoch,
            subscriber=subscriber.key, error=error_type, text=text,
        )  # fmt: skip
        self._runtime.system.event_stream.publish(
            SubscriberFailing(self.topic, subscriber.key, error_type, text, subscriber.timeouts)
        )

    def report_removed(self, subscriber: Failing, reason: str, *, has_ended: bool) -> None:
        """Tell the log and the event stream that a subscriber was unsubscribed, because it is gone. Unless its process
        has said that it `has_ended`, it may still wait for messages, which is a warning."""
        self._runtime.statistics.removed += 1
        about = {"topic": self.topic, "epoch": self.epoch, "subscriber": subscriber.key}
        write = self._runtime.summary.info if has_ended else self._runtime.summary.warning
        write("subscriber removed", about, member=self._runtime.system.id, reason=reason)
        self._runtime.system.event_stream.publish(SubscriberRemoved(self.topic, subscriber.key, reason))

    def dead_letter(
        self, subscriber: Failing, part: BatchSlice, count: int, error_type: str, text: str, *, ran: bool = False
    ) -> None:
        """Pass the first `count` messages of `part` to the dead-letter topic. `ran`: the subscriber failed on them."""
        dead_letters = self._runtime.dead_letters
        assert dead_letters is not None, "topics run between start and detach"
        sequence, batch, offset = part
        begun = count if ran else min(count, max(0, subscriber.unsure_until + 1 - sequence))
        for start, stop, outcome in (
            (0, begun, Outcome.RAN if ran else Outcome.MAY_HAVE_RUN),
            (begun, count, Outcome.NOT_STARTED),
        ):
            if start < stop:
                dead_letters.take(
                    TopicDeadLetter(
                        self.topic,
                        self.epoch,
                        sequence + start,
                        subscriber.key,
                        max(1, subscriber.attempts),
                        error_type,
                        text,
                        batch.content.part(offset + start, offset + stop),
                        outcome,
                    )
                )


class Backlog(FailureReports):
    """The accepted messages of one activation of one topic. `on_accepted` is called when there is a batch to send."""

    def __init__(
        self,
        topic: str,
        opened: OpenedTopic,
        subscribers: Subscribers,
        runtime: TopicRuntime,
        on_accepted: Callable[[], None],
    ) -> None:
        super().__init__(topic, opened.epoch, runtime)
        self.sequence = opened.sequence
        """The number of the last message that was accepted."""
        self.accepted: deque[PublishedBatch] = deque()
        self.pending_count = 0
        """Accepted messages that some subscriber has not finished."""
        self.is_closed = False
        self.accepted_at = 0.0
        """Time at which the last batch was accepted."""
        self._unfinished: OrderedDict[PublishedBatch, None] = OrderedDict()
        """Batches that are still ahead of the fastest subscriber, oldest first. These make the backlog full."""
        self._count = self._size_bytes = 0
        self._awaited: dict[PublishedBatch, None] = {}
        """Batches whose publisher waits until they are delivered."""
        self._subscribers = subscribers
        self._config = runtime.config
        self._statistics = runtime.statistics
        self._now = runtime.system.now
        self._slices = runtime.slices
        self._on_accepted = on_accepted
        self._publishers: WaitingLine[HeldPublish] = WaitingLine(
            runtime.system.waiting_lines, self._refuse, self._describe
        )
        self._lets_in = False
        """Publishes that waited are about to be accepted."""

    # --- publishes ----------------------------------------------------------------------------------------

    def publish(
        self, publish: Publish, sender: ReplyTo | None, headers: Headers, until: float | None
    ) -> Published | None:
        """Accept a batch, and return the answer to its publisher. None: `sender` gets the answer later.

        While the backlog is full, publishers wait in line, until their deadline `until`.
        """
        if ONLY_ASKS_HEADER in headers:  # the activation answers by itself for keys that it knows
            refuse_unknown(self.topic, sender)
            return None
        call_chain = headers.get(CHAIN_HEADER)
        if not self._publishers and not self._is_full:
            return self._accept(publish, sender, call_chain)
        held = HeldPublish(publish, sender, call_chain, told_by=headers.get(TOLD_BY_HEADER))
        self._publishers.add(held, until=until, size=publish.content.size_bytes)
        return None

    def _accept(self, publish: Publish, sender: ReplyTo | None, call_chain: str | None) -> Published | None:
        content = publish.content
        count = len(content)
        batch = PublishedBatch(self.sequence + 1, content, len(self._subscribers), self._now())
        self.accepted_at = batch.accepted_at
        self.sequence += count
        self.pending_count += count
        self._unfinished[batch] = None
        self._count += count
        self._size_bytes += content.size_bytes
        self._statistics.published += count
        self.accepted.append(batch)
        self._on_accepted()
        if not publish.wait_delivered:
            return Published(self.epoch, batch.sequence, count, batch.subscribers, is_only_accepted=True)
        if sender is not None:
            batch.waiting = sender
            batch.call_chain = call_chain
            self._awaited[batch] = None
        return None

    def _let_in(self) -> None:
        """Accept publishes that waited, as long as there is room."""
        self._lets_in = False
        while not self._is_full and self.accept_next():
            if self._slices.is_over:
                self._lets_in = True
                self._slices.add(self._let_in)
                return

    def accept_next(self) -> bool:
        """Accept the publish that has waited longest, with room or without. False if none waits."""
        while not self.is_closed and (held := self._publishers.next()) is not None:
            if not held.has_given_up():
                answer = self._accept(held.publish, held.sender, held.call_chain)
                if answer is not None and held.sender is not None:
                    held.sender.reply(answer)
                return True
        return False

    def accept_left_behind(self, marks: Collection[str]) -> None:
        """Accept the publishes of grains that wait no more, and those before them, while `next_fits`."""
        places = (place for place, held in enumerate(self._publishers, 1) if held.told_by in marks)
        for _ in range(max(places, default=0)):
            if not self.next_fits or not self.accept_next():
                return

    @property
    def holds_publishers(self) -> bool:
        """True if publishers wait for room, although all accepted batches were sent."""
        return bool(self._publishers) and self._is_full and not self.accepted

    @property
    def next_fits(self) -> bool:
        """True if the fastest subscriber has room for the backlog and the publish that has waited longest.
        False if none waits."""
        if not self._publishers:
            return False
        config, content = self._config, next(iter(self._publishers)).publish.content
        count_max = min(config.subscriber_queue_max, config.redelivery_count_max)
        bytes_max = min(config.subscriber_queue_bytes_max, config.redelivery_bytes_max)
        return self._count + len(content) <= count_max and self._size_bytes + content.size_bytes <= bytes_max

    @property
    def _is_full(self) -> bool:
        config = self._config
        return self._count >= config.backlog_count_max or self._size_bytes >= config.backlog_bytes_max

    def _describe(self) -> FullQueue:
        return FullQueue(
            f"topic {self.topic!r}",
            f"{self._count} messages with {self._size_bytes} bytes that no subscriber has finished",
            "Make its subscribers quicker, or raise TopicsConfig.backlog_count_max or backlog_bytes_max together with "
            "the limits of subscribers",
        )

    def _refuse(self, held: HeldPublish, error: DbgrainsError) -> None:
        self._statistics.refused += len(held.publish.content)
        if held.sender is not None:
            held.sender.fail(error)

    def close(self) -> None:
        """Accept nothing more. Publishers that still wait, for room or for deliveries, get an error."""
        self.is_closed = True
        while (held := self._publishers.next()) is not None:
            if held.sender is not None:
                text = f"topic {self.topic!r} ended here before it had room; nothing was published"
                held.sender.fail(NotHereError(text))
        self.accepted.clear()
        awaited, self._awaited = self._awaited, {}
        for batch in awaited:
            waiting, batch.waiting = batch.waiting, None
            if waiting is not None:
                text = f"topic {self.topic!r} stopped before #{batch.sequence} was delivered to all"
                waiting.fail(FencedError(text))

    # --- the end of a batch for a subscriber --------------------------------------------------------------

    def settle(self, batch: PublishedBatch, subscribers: Sequence[Subscriber], *, ran: bool = False) -> None:
        """Count more subscribers as done with the batch. `ran`: they got it, and so are past all earlier ones, too."""
        batch.left -= len(subscribers)
        while ran and batch in self._unfinished:
            self._make_room(next(iter(self._unfinished)))
        if batch.cycles:
            batch.cycles.difference_update(subscribers)
        if batch.left <= 0:
            self.pending_count -= len(batch.content)
            if batch in self._unfinished:
                self._make_room(batch)
        if batch.waiting is not None:
            self._answer_publisher(batch)

    def _make_room(self, batch: PublishedBatch) -> None:
        del self._unfinished[batch]
        self._count -= len(batch.content)
        self._size_bytes -= batch.content.size_bytes
        if self._publishers and not self._lets_in:
            self._lets_in = True
            self._slices.add(self._let_in)

    def _answer_publisher(self, batch: PublishedBatch) -> None:
        """Answer a publisher that waits for deliveries, if all subscribers are done that it can wait for."""
        if batch.waiting is not None and batch.left <= len(batch.cycles):
            waiting, batch.waiting = batch.waiting, None
            self._awaited.pop(batch, None)
            waiting.reply(batch.published(self.epoch))

    def note_cycle(self, subscriber: Subscriber, part: BatchSlice, error_type: str, text: str) -> None:
        """Note that a turn of `subscriber` waits for the batch, so that neither would go on.

        The publisher is told at once, as of a failure. The subscriber gets the batch all the same, after its turn.
        """
        batch = part.batch
        if batch.waiting is not None and subscriber not in batch.cycles:
            batch.cycles.add(subscriber)
            batch.failed_for(DeliveryFailure(subscriber.key, part.sequence, part.left, error_type, text))
            self._answer_publisher(batch)

    def lost(self, subscriber: Subscriber, part: BatchSlice, error_type: str, text: str) -> None:
        if subscriber.ordered:
            self.dead_letter(subscriber, part, part.left, error_type, text)
        self.report_failure(subscriber, part, part.left, error_type, text)
        self.settle(part.batch, (subscriber,))

    def all_lost(self, subscriber: Subscriber, parts: Sequence[BatchSlice], error_type: str, text: str) -> None:
        for part in parts:
            self.lost(subscriber, part, error_type, text)

    def leave_open(self, subscriber: Subscriber, part: BatchSlice) -> None:
        """End a batch that is under way to a subscriber, because the topic ends. Only its publisher is told."""
        if subscriber not in part.batch.cycles:
            failure = DeliveryFailure(subscriber.key, part.sequence, part.left, "RequestCancelledError", TOPIC_ENDED)
            part.batch.failed_for(failure)
        self.settle(part.batch, (subscriber,))

    def missed(self, subscriber: Subscriber, part: BatchSlice) -> None:
        """End a batch for a removed subscriber. What it has not handled counts as failed only if it is gone."""
        if subscriber.is_gone:
            self.lost(subscriber, part, "NotHereError", "it is gone")
        else:
            self.settle(part.batch, (subscriber,))

    def __repr__(self) -> str:
        return f"Backlog({self.topic!r}, #{self.sequence}, pending={self.pending_count})"


class PublishedBatch:
    """An accepted publish, until all subscribers are done with it."""

    __slots__ = (
        "accepted_at", "call_chain", "content", "cycles", "epoch", "failed", "failures", "left", "sequence",
        "subscribers", "waiting",
    )  # fmt: skip

    def __init__(self, sequence: int, content: Content, subscribers: int, accepted_at: float) -> None:
        self.sequence = sequence
        self.epoch = 0
        """Of a topic that keeps its messages: the epoch in which they were accepted."""
        self.content = content
        self.subscribers = subscribers
        self.left = subscribers
        self.accepted_at = accepted_at
        self.waiting: ReplyTo | None = None
        self.call_chain: str | None = None
        self.cycles: set[Subscriber] = set()
        """Subscribers that are not done, and were in a turn that waits for this batch; the publisher does not wait for
        them."""
        self.failures: list[DeliveryFailure] = []
        self.failed: set[str] = set()
        """Keys of the subscribers that did not handle everything. One may have several failures."""

    @property
    def awaited_by(self) -> str | None:
        return None if self.waiting is None else self.call_chain

    def failed_for(self, failure: DeliveryFailure) -> None:
        """Note what one subscriber did not handle."""
        self.failed.add(failure.subscriber)
        if len(self.failures) < FAILURES_MAX:
            self.failures.append(failure)

    def published(self, epoch: int) -> Published:
        failures, failed = tuple(self.failures), len(self.failed)
        return Published(epoch, self.sequence, len(self.content), self.subscribers, failures, failed)

    def __repr__(self) -> str:
        return f"PublishedBatch(#{self.sequence}, {len(self.content)} messages, left={self.left})"


class BatchSlice(NamedTuple):
    """The rest of a batch from some message on. Slices are ordered by that message's number."""

    sequence: int
    batch: PublishedBatch
    offset: int

    @classmethod
    def of(cls, batch: PublishedBatch, offset: int = 0) -> BatchSlice:
        return cls(batch.sequence + offset, batch, offset)

    @property
    def left(self) -> int:
        return len(self.batch.content) - self.offset
