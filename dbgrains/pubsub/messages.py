"""Messages between publishers, topics and the processes of subscribers, and what users get to see of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import msgspec

from dbgrains.actor.failure_text import summary_of, text_of
from dbgrains.actor.message_copy import copied
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers
from dbgrains.errors import ActorFailedError, MessageError, Outcome, SerializationError
from dbgrains.errors import DeliveryFailure as DeliveryFailure
from dbgrains.errors import PublishResult as PublishResult
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscription import TopicSubscription

if TYPE_CHECKING:
    from dbgrains.remote.serializer import Serializers, WireType


# Content: the messages of a batch, as objects, as bytes, or as both.
#
# A publisher has objects; what came from another process is bytes. Each form is made from the other when code
# needs it, once: a topic passes bytes on without reading them, and subscribers of one process share objects that can't
# change. Of others each subscriber gets copies.


Payload: TypeAlias = "tuple[WireType, bytes]"


class Unreadable:
    """Stands for a message that this process cannot decode."""

    __slots__ = ("error",)

    def __init__(self, error: MessageError) -> None:
        self.error = error


class Content:
    """An immutable sequence of messages."""

    __slots__ = ("_messages", "_payloads", "contexts", "serializers", "size_bytes")
    __dbgrains_fixed__ = True
    """Mark for `message_copy`: it is shared, and its messages are copied for each subscriber."""

    def __init__(
        self,
        messages: Sequence[Any] | None,
        payloads: Sequence[Payload] | None,
        contexts: Sequence[Headers | None] | None = None,
        serializers: Serializers | None = None,
    ) -> None:
        """Content of a batch: at least one of the first two lists, and all equally long."""
        self._messages = messages
        self._payloads = payloads
        self.contexts = contexts
        """The context that subscribers get with each message (see `actor.propagation`). None: that of the publish."""
        self.serializers = serializers
        """Set in a dead letter, whose reader has none at hand."""
        self.size_bytes = 0 if payloads is None else sum(len(payload) for _, payload in payloads)
        """Encoded, without what surrounds the messages; 0 in a process that is alone."""
        if contexts is not None and payloads is not None:
            self.size_bytes += sum(map(size_of_headers, {id(one): one for one in contexts}.values()))

    def messages(self, serializers: Serializers | None) -> Sequence[Any]:
        """The objects; an `Unreadable` in the place of each that cannot be decoded."""
        if self._messages is None:
            assert serializers is not None and self._payloads is not None
            self._messages = [decoded(serializers, wire, payload) for wire, payload in self._payloads]
        return self._messages

    def as_received(self, serializers: Serializers | None) -> Sequence[Any]:
        """The objects for subscribers. Those with a codec of their own are decoded: the publisher still has the
        originals, and may change them."""
        messages = self._messages
        if messages and serializers is not None and any(map(serializers.has_own_codec, set(map(type, messages)))):
            return list(self.copies(serializers, 0, len(messages)))
        return self.messages(serializers)

    def copies(self, serializers: Serializers | None, start: int, stop: int) -> Iterator[Any]:
        """New objects for some of the messages, which their receiver may change. Each is made when it is asked for."""
        if self._payloads is None or serializers is None:
            assert self._messages is not None
            return map(copied, self._messages[start:stop])
        return self._decoded_again(serializers, self._payloads[start:stop], start)

    def _decoded_again(self, serializers: Serializers, payloads: Sequence[Payload], start: int) -> Iterator[Any]:
        for place, (wire, payload) in enumerate(payloads, start):
            message = decoded(serializers, wire, payload)
            if message.__class__ is Unreadable and self._messages is not None:
                original = self._messages[place]  # the publisher's object, which doesn't fit its annotations
                message = message if serializers.has_own_codec(original.__class__) else copied(original)
            yield message

    def payloads(self, serializers: Serializers) -> Sequence[Payload]:
        """The bytes. Raises MessageError for an object that cannot be encoded."""
        if self._payloads is None:
            assert self._messages is not None
            self._payloads = [serializers.encode(message) for message in self._messages]
        return self._payloads

    def with_contexts(self, contexts: Sequence[Headers | None]) -> Content:
        """Return these messages, each with a context."""
        return Content(self._messages, self._payloads, contexts)

    def with_serializers(self, serializers: Serializers | None) -> Content:
        return Content(self._messages, self._payloads, self.contexts, serializers)

    def part(self, start: int, stop: int) -> Content:
        if start == 0 and stop >= len(self):
            return self
        return Content(
            None if self._messages is None else self._messages[start:stop],
            None if self._payloads is None else self._payloads[start:stop],
            None if self.contexts is None else self.contexts[start:stop],
        )

    @classmethod
    def joined(cls, contents: Sequence[Content]) -> Content:
        """Several as one."""
        if len(contents) == 1:
            return contents[0]
        messages = [content._messages for content in contents if content._messages is not None]
        payloads = [content._payloads for content in contents if content._payloads is not None]
        return cls(
            list(chain.from_iterable(messages)) if len(messages) == len(contents) else None,
            list(chain.from_iterable(payloads)) if len(payloads) == len(contents) else None,
            [one for content in contents for one in content.contexts or [None] * len(content)]
            if any(content.contexts for content in contents)
            else None,
        )

    def __len__(self) -> int:
        known = self._messages if self._messages is not None else self._payloads
        assert known is not None
        return len(known)

    def __repr__(self) -> str:
        return f"Content({len(self)} messages, {self.size_bytes} bytes)"


def size_of_headers(headers: Headers | None) -> int:
    """Bytes of a context, about."""
    return 0 if headers is None else sum(len(name) + len(text.encode()) + 8 for name, text in headers.items())


def decoded(serializers: Serializers, wire: WireType, payload: bytes) -> Any:
    try:
        return serializers.decoder(wire)(payload)
    except MessageError as error:
        return Unreadable(error)
    except Exception as error:  # noqa: BLE001  whatever a decoder raises is about this message only
        return Unreadable(SerializationError(f"a message could not be decoded: {summary_of(error)}"))


TOPIC_KIND: Final = "dbgrains.topic"
"""The kind of topics; the identity is the topic's name."""

DELIVERY_ID: Final = "$topics"
"""Id of the `Deliverer` in every process."""

SUBSCRIBERS_ID: Final = "$topics-subscribers"
"""Id of the `SubscriptionChecker` in every member that hosts topics."""

TOPIC_HEADER: Final = "dbgrains-topic"

SEQUENCE_HEADER: Final = "dbgrains-topic-sequence"

EPOCH_HEADER: Final = "dbgrains-topic-epoch"

FORMER_HEADER: Final = "dbgrains-topic-former-member"
"""With a subscription: the member id under which the actor was subscribed before its process joined again."""

ONLY_ASKS_HEADER: Final = "dbgrains-topic-only-asks"
"""With a publish: it asks for the result of an earlier one with its key. A topic that doesn't know the key takes
nothing."""

FIRST: Final = "first"
"""The start of a reader that wants all that a topic has kept."""

FAILURES_MAX: Final = 100
"""Failures that a result lists; all are counted."""


# --- for users --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TopicMessage:
    """Topic and number of the message that a subscriber handles now: `TopicMessage.of(context)`."""

    topic: str
    sequence: int
    """Number of the message in its topic: the next message has the next one, while `epoch` stays the same."""

    epoch: int
    """The activation of the topic that accepted the message; larger for each later one."""

    @property
    def position(self) -> str:
        """The place in a topic that keeps its messages: `cluster.messages(topic, after=position)` goes on there."""
        return f"{self.epoch}-{self.sequence}"

    @classmethod
    def of(cls, context: Any) -> TopicMessage | None:
        """None when the current message did not come by a topic."""
        headers: Headers = context.headers
        topic = headers.get(TOPIC_HEADER)
        if topic is None:
            return None
        return cls(topic, int(headers[SEQUENCE_HEADER]), int(headers[EPOCH_HEADER]))


@dataclass(frozen=True, slots=True)
class TopicDeadLetter:
    """A message of the dead-letter topic: what an at-least-once subscriber did not handle in the end."""

    topic: str
    epoch: int
    sequence: int
    subscriber: str
    attempts: int
    error_type: str
    text: str
    content: Content
    outcome: Outcome = Outcome.MAY_HAVE_RUN
    """`RAN`: the subscriber failed on the message. `NOT_STARTED`: it never got the message. `MAY_HAVE_RUN`: the message
    was under way when its time was over or its process was lost, so it may have been handled all the same."""

    @property
    def message(self) -> Any:
        """A copy of the message as it was published. If this process can't decode it: an object with the `error`."""
        return next(self.content.copies(self.content.serializers, 0, 1))


@dataclass(frozen=True, slots=True)
class SubscriberFailing:
    """Event on the event stream of the topic's member: a subscriber did not handle what it was sent."""

    topic: str
    subscriber: str
    error_type: str
    text: str
    timeouts: int
    """Number of batches in a row that the subscriber has not finished in time."""


@dataclass(frozen=True, slots=True)
class SubscriberRemoved:
    """Event on the event stream of the topic's member: a subscriber that is gone for good was unsubscribed."""

    topic: str
    subscriber: str
    reason: str


# --- publisher to topic -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Publish:
    """Take these messages. Answered with `Published`."""

    content: Content
    wait_delivered: bool = False

    @property
    def __dbgrains_room__(self) -> tuple[int, int]:
        """Messages and bytes, for the bounds of calls that stay behind their grains."""
        return len(self.content), self.content.size_bytes


@dataclass(frozen=True, slots=True)
class Published:
    """Answer to `Publish`: the messages were accepted; with `wait_delivered` they were also handled, except for
    `failures`."""

    __dbgrains_fixed__ = True

    epoch: int
    sequence: int
    accepted: int
    subscribers: int
    failures: tuple[DeliveryFailure, ...] = ()
    failed: int = 0
    is_only_accepted: bool = False
    """The topic did not wait for the deliveries. Older topics don't say so."""


class PublishKey(NamedTuple):
    """A publish with an idempotency key, among the messages of a batch in a log."""

    digest: bytes
    """Stands for the key and the messages."""

    offset: int
    length: int


@dataclass(frozen=True, slots=True)
class ChangeSubscription:
    """Subscribe, or unsubscribe. Answered with `SubscriptionChanged` when it is durable."""

    subscription: TopicSubscription
    remove: bool = False
    gone: bool = False
    """The subscriber ends with its process, so messages that it has not handled are lost. A plain unsubscribe loses
    nothing."""


@dataclass(frozen=True, slots=True)
class SubscribeFrom(ChangeSubscription):
    """Subscribe to a topic that keeps its messages, and begin with old ones. Older topics don't know it."""

    start: str = ""
    """`FIRST`, a position, or a moment: `@` and milliseconds since 1970."""


@dataclass(frozen=True, slots=True)
class SubscriptionChanged:
    """Answer to `ChangeSubscription`. `changed` is False when the list was already so."""

    epoch: int
    subscribers: int
    changed: bool
    position: str = ""
    """The position after which the subscriber goes on, if the topic keeps its messages."""


@dataclass(frozen=True, slots=True)
class Unsubscribed:
    """Tells an actor's process that the actor was unsubscribed. That process would subscribe it again otherwise."""

    topic: str
    local_id: str


@dataclass(frozen=True, slots=True)
class FindMissing:
    """Question which of these subscriptions the store does not have as they are. Answered with `Missing`."""

    topic: str
    subscriptions: Sequence[TopicSubscription]


@dataclass(frozen=True, slots=True)
class Missing:
    """The missing ones, by their places in the question."""

    places: Sequence[int]


# --- reading what a topic keeps ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadKept:
    """Question for the messages after a place. Answered with `KeptMessages`: as soon as there are some, or when the
    time to wait is over."""

    start: str
    """The place to begin at, written as for `SubscribeFrom`; empty: only new messages."""

    wait_s: float


@dataclass(frozen=True, slots=True)
class KeptBatch:
    """Messages that a topic has written together."""

    last: Position
    """The position of the last one."""

    at_ms: int
    """The moment at which they were accepted, in ms since 1970."""

    content: Content

    @property
    def first(self) -> int:
        """The number of the first message."""
        return self.last.sequence - len(self.content) + 1


@dataclass(frozen=True, slots=True)
class KeptMessages:
    """Answer to `ReadKept`."""

    batches: Sequence[KeptBatch]
    position: str
    """The place to go on at."""


# --- for operators ----------------------------------------------------------------------------------------


class LookAtTopic(msgspec.Struct, frozen=True):
    """Question how a topic is, to a `SubscriptionChecker` or to the topic itself. Answered with `TopicView`."""

    topic: str


class ReadTopic(msgspec.Struct, frozen=True):
    """Question for messages to a `SubscriptionChecker`, which asks the topic. See `ReadKept`."""

    topic: str
    start: str
    wait_s: float


class SubscriberRow(msgspec.Struct, frozen=True):
    name: str
    guarantee: str
    behind: int
    """Messages that it has not handled."""

    attempts: int
    """Failures in a row at the next message."""


class TopicView(msgspec.Struct, frozen=True):
    """Answer to `LookAtTopic`."""

    topic: str
    first: int
    """The number of the oldest message that is kept; 0 for a topic that keeps none."""

    last: str
    """The position of the last message."""

    size_bytes: int
    subscribers: list[SubscriberRow]
    """The subscribers that are furthest behind, in this order."""

    subscribers_count: int


# --- topic to the processes of subscribers, and back ------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Deliver:
    """Hand this to these subscribers of your process. Answered with a `Report`; more of them may follow."""

    topic: str
    epoch: int
    delivery_id: int
    sequence: int
    content: Content
    at_most_once: tuple[str, ...]
    at_least_once: tuple[str, ...]
    restart: bool
    """No earlier delivery is under way or will come again: the subscribers go on here, also after a failure."""

    timeout_s: float
    report_to: PID
    kept_epoch: int = 0
    """Of a topic that keeps its messages: the epoch in which they were accepted."""

    is_first: bool = False
    """Of such a topic: the subscription is new, so what came under an earlier one must not be left out."""


@dataclass(frozen=True, slots=True)
class PartialDelivery:
    """A subscriber of a delivery did not handle everything."""

    index: int
    """Place of the subscriber in the delivery: at-most-once subscribers come first."""

    position: int
    """Position, in the delivery, of the first message that failed or was not handed over."""

    failed: int
    error_type: str
    text: str
    again: bool = False
    """True if nothing was handled from `position` on, so it may be sent again."""

    gone: bool = False
    """The process has no such subscriber."""

    ran: bool = False
    """The subscriber itself failed."""

    behind: bool = False
    """Refused because something before it had failed, and was not sent again yet."""

    first_failed: int = 0
    """Position of the first of the `failed` messages if `again` is set: they lie before `position` then."""

    overdue: int = 0
    """Messages among the `failed` ones that are not lost: they still wait for a subscriber that hangs."""


@dataclass(frozen=True, slots=True)
class DeliveryReport:
    """News of one delivery."""

    delivery_id: int
    rest_is_done: bool
    """All subscribers that were not reported before and are not listed here have handled everything."""

    done: Sequence[int]
    partials: Sequence[PartialDelivery]
    cycles: Sequence[PartialDelivery] = ()
    """Subscribers in a turn that waits for this delivery. They are not done: they handle it after that turn."""


class OpenDelivery(NamedTuple):
    """A delivery that was under way when its topic ended."""

    delivery_id: int
    indexes: Sequence[int]
    """The at-most-once subscribers that were not reported. Their process counts what they lose."""


@dataclass(frozen=True, slots=True)
class Report:
    """News of some deliveries of one topic."""

    topic: str
    epoch: int
    deliveries: Sequence[DeliveryReport]
    left_open: Sequence[OpenDelivery] = ()
    """Sent the other way, by a topic that ends. It is part of a report because older processes ignore it there."""


def describe(error: BaseException) -> tuple[str, str]:
    """Type and text of an error, as they travel; those of the original where a handler failed."""
    if isinstance(error, ActorFailedError):
        return error.type_name, error.text
    return type(error).__name__, text_of(error)


@dataclass(slots=True)
class TopicStatistics:
    """Counts since the process started. `topics`, `in_flight` and `lag` are as of now."""

    published: int = 0
    """Messages that topics of this process have accepted."""

    refused: int = 0
    """Messages that were refused because a topic was overloaded."""

    delivered: int = 0
    """Messages that subscribers in this process have handled."""

    failed: int = 0
    """Messages that subscribers of topics of this process did not handle, for whatever reason. Also those that
    subscribers in this process lost after the activation of the topic that sent them had ended."""

    redelivered: int = 0
    """Messages that topics of this process have sent again."""

    dead_lettered: int = 0
    """Messages that went to the dead-letter topic."""

    gaps: int = 0
    """Gaps that subscribers in this process have seen."""

    removed: int = 0
    """Subscribers that were unsubscribed because they are gone."""

    topics: int = 0
    """Topics that are active in this process."""

    in_flight: int = 0
    """Messages that topics of this process have accepted and some subscriber has not finished."""

    lag: int = 0
    """Messages that wait for the slowest subscriber in this process."""

    delivered_to_clients: int = 0
    """Messages of topics of this process that subscribers in clients have handled. These count them as `delivered`."""
