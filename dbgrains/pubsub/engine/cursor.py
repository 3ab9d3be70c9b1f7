"""Cursor: the position and delivery state of one subscriber. `cursors` moves it, and states the invariants."""

from collections import Counter
from enum import Enum, auto
from typing import Final

from dbgrains.actor.pid import PID
from dbgrains.pubsub.messages import Content, KeptBatch, Location
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription
lazy from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.pubsub.engine.searches import Slot

NEW_PREFIX: Final = "new:"
"""Prefix of the stored position that represents `Cursor.is_new`."""

FAILED_PREFIX: Final = "failed:"
"""Prefix of the stored position that represents `Cursor.last_lost`."""

LOSSES_PREFIX: Final = "losses:"
"""Prefix of the stored pair (`Cursor.position`, `Cursor.losses`) of a watched cursor. It has the form of a position."""


class CursorState(Enum):
    ACTIVE = auto()

    FLUSHED = auto()
    """The subscriber was sent its whole backlog without waiting for acks, because the topic stops or is about to drop
    it. Several deliveries are in flight, so a redelivery could be overtaken: every failure is final."""

    GONE = auto()
    """Unsubscribed because the subscriber stops. As with a flush, the messages that it does not ack are lost."""

    REMOVED = auto()
    """Unsubscribed. The topic ignores the outcome of its deliveries."""


ACTIVE: Final = CursorState.ACTIVE
"""A global is faster to read than an enum attribute, which matters in loops over all subscribers."""


class Cause(Enum):
    """The reason for a retry. Each cause has its own counter and limit."""

    BLOCKED = auto()
    """The message is not at fault: the subscriber is busy or full, or a database or connection is down. No limit."""

    FAILED = auto()
    """The handler raised or timed out, or the grain failed to start. Limit: `TopicsConfig.deliveries_max`."""

    LOST = auto()
    """The delivery was lost with a process or connection, which the message may have caused. Limit: `LOSSES_MAX`."""


class Cursor:
    """One subscriber's position in the log of a topic, and the state of its deliveries."""

    __slots__ = (
        "at_least_once",
        "epoch",
        "flight_count",
        "is_new",
        "key",
        "last_lost",
        "local_id",
        "local_id_bytes",
        "location",
        "position",
        "reserved_until",
        "retries",
        "send_singly_until",
        "sent_until",
        "slot",
        "state",
        "subscription",
        "timeouts",
        "uncertain_until",
        "unreachable_since",
        "watched_until",
        "window",
    )  # fmt: skip

    def __init__(self, subscription: TopicSubscription, after: Position) -> None:
        self.subscription = subscription
        self.at_least_once = subscription.guarantee == AT_LEAST_ONCE
        self.key, self.local_id = subscription.key, subscription.local_id
        self.local_id_bytes = len(self.local_id.encode()) + 4
        """Space that the subscriber takes in a `Deliver`."""
        self.state = ACTIVE
        self.epoch, self.position = after.epoch, after.sequence
        self.flight_count = 0
        self.sent_until = 0
        """The last message in flight, or 0."""
        self.reserved_until = 0
        """The last message of a delivery for which this cursor was stored in advance, or 0."""
        self.window = 16
        """Number of messages in the next delivery. It adapts to the subscriber's speed."""
        self.location: Location | None = None
        """None while a grain has not been located."""
        self.slot: Slot | None = None
        """Held by a located grain whose kind has reached `max_active`, until it has its messages. See `searches`."""
        self.retries: Counter[Cause] | None = None
        """Retries at the current position."""
        self.timeouts = 0
        """Consecutive deliveries that timed out."""
        self.uncertain_until = 0
        """The last message that may have run without an ack."""
        self.send_singly_until = 0
        """The last message that was lost in flight twice. Sending singly up to there isolates a poison message."""
        self.watched_until = 0
        """The last message whose deliveries are counted in the store (invariant 4), or 0."""
        self.last_lost = 0
        """The last message that was dead-lettered or expired. A retried publish must not report it as handled."""
        self.unreachable_since: float | None = None
        self.is_new = False
        """True until the subscriber's process has dropped its deduplication state of an earlier subscription."""

    @property
    def attempts(self) -> int:
        return self.retries[Cause.FAILED] if self.retries else 0

    @property
    def losses(self) -> int:
        """Deliveries at the current position that were lost with a process or connection."""
        return self.retries[Cause.LOST] if self.retries else 0

    @property
    def is_actor(self) -> bool:
        """True for an actor or function, which has a fixed location. False for a grain."""
        return isinstance(self.subscription.subscriber, PID)

    @property
    def grain(self) -> ClusterIdentity:
        subscriber = self.subscription.subscriber
        assert not isinstance(subscriber, PID), "an actor has a fixed location, so it is never located"
        return subscriber

    @property
    def is_subscribed(self) -> bool:
        return self.state in (ACTIVE, CursorState.FLUSHED)

    @property
    def failures_are_final(self) -> bool:
        """True if a failed message is lost instead of redelivered."""
        return self.state in (CursorState.FLUSHED, CursorState.GONE)

    def empty_batch(self) -> KeptBatch:
        return KeptBatch(Position(self.epoch, self.position), 0, Content((), ()))

    def free_slot(self) -> None:
        if self.slot is not None:
            self.slot.free()
            self.slot = None
