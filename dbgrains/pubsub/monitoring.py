"""The requests of operators to topics, their replies, and the statistics of a process."""

from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from dbgrains.model.identity import TOPIC_KIND
from dbgrains.model.reach import Read


class LookAtTopic(msgspec.Struct, frozen=True):
    """Request a `TopicView` from a `TopicService` or from the topic."""

    topic: str
    containing: str = ""
    """Selects the subscribers with this text in their names."""

    def __dbgrains_reaches__(self) -> Iterator[Read]:
        yield Read(TOPIC_KIND, with_values=False)


class ReadTopic(msgspec.Struct, frozen=True):
    """A `ReadKept` that a `TopicService` forwards to the topic."""

    topic: str
    start: str
    wait_s: float

    def __dbgrains_reaches__(self) -> Iterator[Read]:
        yield Read(TOPIC_KIND, with_values=True)


class ReadDeadLetters(msgspec.Struct, frozen=True):
    """Like `ReadTopic` for the dead-letter topic, whose name is configured on the members. It does not wait."""

    start: str

    def __dbgrains_reaches__(self) -> Iterator[Read]:
        yield Read(TOPIC_KIND, with_values=True)


class RedeliverDeadLetter(msgspec.Struct, frozen=True):
    """Redeliver a dead letter to the subscriber that failed. A `TopicService` responds with `Redelivered`."""

    position: str
    """In the dead-letter topic."""


class Redelivered(msgspec.Struct, frozen=True):
    error: str = ""
    """Empty if the subscriber has handled the message."""


class SubscriberRow(msgspec.Struct, frozen=True):
    name: str
    guarantee: str
    behind: int
    """The *lag*: the messages that the topic has accepted, and the subscriber has not finished."""

    attempts: int
    """Failed attempts at the next message."""

    has_timed_out: bool = False
    """True if it may still have messages of an at-most-once delivery that timed out. `behind` omits them."""


class TopicView(msgspec.Struct, frozen=True):
    """The response to `LookAtTopic`."""

    topic: str
    first: int
    """Sequence number of the oldest retained message; 0 for a non-persistent topic."""

    last: str
    """The position of the last message."""

    size_bytes: int
    subscribers: list[SubscriberRow]
    """The subscribers that are furthest behind, in this order."""

    subscribers_count: int


@dataclass(slots=True)
class TopicStatistics:
    """Counters since the process started. `topics`, `in_flight` and `lag` are current values."""

    published: int = 0
    """Messages that topics of this process have accepted."""

    refused: int = 0
    """Messages that were rejected because a topic was overloaded."""

    delivered: int = 0
    """Messages that subscribers in this process have handled."""

    failed: int = 0
    """Messages that subscribers of this process's topics did not handle, for any reason. It includes those that
    subscribers in this process lost after their topic was deactivated."""

    redelivered: int = 0
    """Messages that topics of this process have redelivered."""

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
    """The most messages that one subscriber has not finished, among the topics of this process. At-most-once messages
    that are still queued after a timeout count in their subscriber's process instead."""

    delivered_to_clients: int = 0
    """Messages of topics of this process that subscribers in clients have handled. These count them as `delivered`."""
