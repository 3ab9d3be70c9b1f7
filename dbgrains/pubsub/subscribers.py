"""Subscribers of one topic, and the processes where they are.

A *destination* is a process with subscribers. *Live* subscribers get each batch in the one delivery to their process. A
subscriber is *catching up* while its grain is searched for, or while it must get earlier messages again: batches are
then held for it, in order, and it is live again when all of them were sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

from dbgrains.actor.pid import PID
from dbgrains.pubsub.rules import batch_length
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription
from dbgrains.remote.handshake import CLIENT_PREFIX

if TYPE_CHECKING:
    import asyncio

    from dbgrains.pubsub.backlog import BatchSlice

LOCAL: Final = ("", "")
"""The place of this process."""

PIECE: Final = 64
"""Subscribers that are looked at before the time is checked."""

RECIPIENTS_MAX: Final = 10_000
"""Subscribers in one delivery."""

MERGED_EVERY: Final = 256
"""Removals from a group after which the rest moves into another one, if there is room."""

NAME_OVERHEAD_BYTES: Final = 4
"""Bytes of a name in a delivery beside its own, at most."""


class Subscriber:
    __slots__ = (
        "attempts",
        "gets_rest",
        "gone_since",
        "group",
        "held",
        "held_bytes",
        "held_count",
        "in_flight",
        "in_line_since",
        "is_due",
        "is_failed",
        "is_gone",
        "is_searching",
        "key",
        "local_id",
        "losses",
        "name_bytes",
        "ordered",
        "place",
        "reached_at",
        "refusal",
        "refusals",
        "removed",
        "singly_until",
        "sought_since",
        "subscription",
        "timeouts",
        "timer",
        "unreachable_since",
        "unsure_until",
    )

    def __init__(self, subscription: TopicSubscription) -> None:
        self.key = subscription.key
        self.local_id = subscription.local_id
        self.name_bytes = len(self.local_id.encode()) + NAME_OVERHEAD_BYTES
        self.subscription = subscription
        self.ordered = subscription.guarantee == AT_LEAST_ONCE
        self.group: LiveGroup | None = None
        """The group in which the subscriber is live; None while it is catching up."""
        self.place: tuple[str, str] | None = None
        """Address and member id of its process; None for a grain that must be searched for."""
        self.held: list[BatchSlice] = []
        """Parts of batches that the subscriber must get, as a heap: failures are reported in any order."""
        self.held_count = self.held_bytes = 0
        self.in_flight = 0
        """Deliveries to it that were not reported."""
        self.gets_rest = False
        """True if a piece of what is held was sent, and nothing has failed since: the rest follows without waiting."""
        self.is_due = False
        """The subscriber waits to be sent what is held for it."""
        self.is_searching = False
        """True while its place is being searched for, or waits to be."""
        self.in_line_since = 0.0
        """Time at which that search began to wait for its turn."""
        self.refusal = ""
        """Reason why it could not be sent anything so far."""
        self.sought_since: float | None = None
        """Time of the first attempt to find or reach it since it was sent something last. Moves on while it waits for
        its turn."""
        self.timer: asyncio.TimerHandle | None = None
        """Runs while it is given a rest after a failure."""
        self.attempts = 0
        """Failures in a run at one position."""
        self.losses = 0
        """Times in a row that the message at that position was lost on the way."""
        self.refusals = 0
        """Times in a row that it could not leave for the process of the grain, or found its database away."""
        self.reached_at = 0
        """Number of the first message of the latest delivery that may have come to it."""
        self.is_failed = False
        """A failure was counted since the subscriber was sent something: the others of that time are the same one."""
        self.timeouts = 0
        self.unsure_until = 0
        """Number of the last message that was handed over without a certain end: it may have been handled."""
        self.singly_until = 0
        """Number of the last message that was lost on the way twice. One of those may end the process."""
        self.unreachable_since: float | None = None
        self.gone_since: float | None = None
        self.removed = False
        self.is_gone = False
        """The subscriber was removed because it ended, not because it was unsubscribed."""

    @property
    def destination(self) -> Destination | None:
        """The process in which the subscriber is live; None while it is catching up."""
        return None if self.group is None else self.group.destination

    @property
    def waits_for_reports(self) -> bool:
        """True if what is held can't be sent yet, because it could overtake what must be sent again."""
        return self.in_flight > 0 and (not self.gets_rest or self.place is None)

    @property
    def is_client(self) -> bool:
        """An actor of a process that is no member."""
        who = self.subscription.subscriber
        return isinstance(who, PID) and who.address.startswith(CLIENT_PREFIX)

    def hold(self, part: BatchSlice) -> None:
        self.held_count += part.left
        self.held_bytes += part.batch.content.size_bytes
        heappush(self.held, part)

    def release(self) -> BatchSlice:
        """The oldest of what is held; it is held no more."""
        part = heappop(self.held)
        self.held_count -= part.left
        self.held_bytes -= part.batch.content.size_bytes
        return part

    def release_run(self, count_max: int, bytes_max: int) -> list[BatchSlice]:
        """The oldest, and what follows it without a hole, as long as both bounds are kept."""
        run = [self.release()]
        count, size = run[0].left, run[0].batch.content.size_bytes
        while self.held and self.held[0].sequence == run[-1].sequence + run[-1].left:
            count += self.held[0].left
            size += self.held[0].batch.content.size_bytes
            if self.held[0].batch.awaited_by != run[0].batch.awaited_by:
                break
            if count > count_max or size > bytes_max:
                break
            run.append(self.release())
        return run

    def __repr__(self) -> str:
        return f"Subscriber({self.key}, held={self.held_count}, {'live' if self.group else 'catching up'})"


class Recipients:
    """The subscribers that one delivery is for, all in one process. At-most-once ones come first.

    Their order is that of `local_ids`, also when the guarantee of one changes while the delivery is on its way: reports
    name a subscriber by its place.
    """

    __slots__ = ("local_ids", "subscribers")

    def __init__(self, subscribers: Iterable[Subscriber]) -> None:
        at_most_once: list[Subscriber] = []
        at_least_once: list[Subscriber] = []
        for one in subscribers:
            (at_least_once if one.ordered else at_most_once).append(one)
        self.subscribers = (*at_most_once, *at_least_once)
        self.local_ids = tuple([one.local_id for one in at_most_once]), tuple([one.local_id for one in at_least_once])
        """The ids of the at-most-once subscribers in their process, and of the others."""

    @classmethod
    def groups(cls, subscribers: Sequence[Subscriber], names_bytes_max: int) -> tuple[Recipients, ...]:
        """Subscribers of one process; several groups if their names are too many for one message."""
        left = subscribers
        groups = []
        while left:
            count = batch_length((one.name_bytes for one in left), RECIPIENTS_MAX, names_bytes_max)
            groups.append(cls(left[:count]))
            left = left[count:]
        return tuple(groups)

    def __len__(self) -> int:
        return len(self.subscribers)


class LiveGroup:
    """Live subscribers of one process that fit into one delivery."""

    __slots__ = ("_at_least_once", "_at_most_once", "_recipients", "destination", "names_bytes")

    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self.names_bytes = 0
        self._at_most_once: dict[Subscriber, None] = {}
        self._at_least_once: dict[Subscriber, None] = {}
        self._recipients: Recipients | None = None

    def add(self, subscriber: Subscriber) -> None:
        """Add a subscriber."""
        (self._at_least_once if subscriber.ordered else self._at_most_once)[subscriber] = None
        self.names_bytes += subscriber.name_bytes
        self._recipients = None
        subscriber.group = self

    def remove(self, subscriber: Subscriber) -> None:
        """Remove a subscriber."""
        del (self._at_least_once if subscriber in self._at_least_once else self._at_most_once)[subscriber]
        self.names_bytes -= subscriber.name_bytes
        self._recipients = None
        subscriber.group = None

    @property
    def recipients(self) -> Recipients:
        if self._recipients is None:
            self._recipients = Recipients((*self._at_most_once, *self._at_least_once))
        return self._recipients

    def __len__(self) -> int:
        return len(self._at_most_once) + len(self._at_least_once)


class Destination:
    """A process with live subscribers, in groups. A subscriber that comes or goes changes its group alone, so that the
    next batch does not wait until a list of 100,000 is made anew."""

    __slots__ = ("_names_bytes_max", "groups", "place")

    def __init__(self, place: tuple[str, str], names_bytes_max: int) -> None:
        self.place = place
        self.groups: list[LiveGroup] = []
        """All live subscribers. The next one comes into the last group, if there is room."""
        self._names_bytes_max = names_bytes_max

    def add(self, subscriber: Subscriber) -> None:
        """Add a live subscriber."""
        groups = self.groups
        if not groups or not self._has_room(groups[-1], 1, subscriber.name_bytes):
            found = next((one for one in groups if self._has_room(one, 1, subscriber.name_bytes)), None)
            if found is not None:
                groups.remove(found)
            groups.append(found or LiveGroup(self))
        groups[-1].add(subscriber)

    def remove(self, subscriber: Subscriber) -> None:
        group = subscriber.group
        assert group is not None
        group.remove(subscriber)
        if not group:
            self.groups.remove(group)
        elif len(group) % MERGED_EVERY == 0 and len(self.groups) > 1:
            self._merge(group)

    def _merge(self, group: LiveGroup) -> None:
        """Move the subscribers of a group into another one if there is room: a message travels once per group."""
        for other in self.groups:
            if other is not group and self._has_room(other, len(group), group.names_bytes):
                self.groups.remove(group)
                for subscriber in group.recipients.subscribers:
                    other.add(subscriber)
                return

    def _has_room(self, group: LiveGroup, count: int, names_bytes: int) -> bool:
        return len(group) + count <= RECIPIENTS_MAX and group.names_bytes + names_bytes <= self._names_bytes_max

    def __len__(self) -> int:
        return sum(map(len, self.groups))

    def __repr__(self) -> str:
        return f"Destination({self.place[0] or 'here'}, {len(self)} subscribers)"


class Subscribers:
    """The subscribers of one topic, and their destinations. `names_bytes_max` bounds the names in one delivery."""

    def __init__(self, names_bytes_max: int) -> None:
        self.names_bytes_max = names_bytes_max
        self.by_key: dict[str, Subscriber] = {}
        self.destinations: dict[tuple[str, str], Destination] = {}
        self.catching_up: dict[Subscriber, None] = {}
        """Subscribers that are not live."""
        self.in_doubt: dict[Subscriber, None] = {}

    def add(self, subscription: TopicSubscription) -> Subscriber:
        """Add a subscriber, which is not live yet."""
        subscriber = self.by_key[subscription.key] = Subscriber(subscription)
        self.catching_up[subscriber] = None
        return subscriber

    def remove(self, subscriber: Subscriber) -> None:
        """Remove a subscriber for good."""
        subscriber.removed = True
        if self.by_key.get(subscriber.key) is subscriber:
            del self.by_key[subscriber.key]
        self.hold_back(subscriber)
        self.catching_up.pop(subscriber, None)
        self.in_doubt.pop(subscriber, None)
        if subscriber.timer is not None:
            subscriber.timer.cancel()
            subscriber.timer = None

    def make_live(self, subscriber: Subscriber, place: tuple[str, str]) -> None:
        """Send the next batches to the subscriber together with the others at `place`."""
        self.hold_back(subscriber)
        self.catching_up.pop(subscriber, None)
        destination = self.destinations.get(place)
        if destination is None:
            destination = self.destinations[place] = Destination(place, self.names_bytes_max)
        destination.add(subscriber)

    def hold_back(self, subscriber: Subscriber) -> None:
        destination = subscriber.destination
        if destination is not None:
            destination.remove(subscriber)
            if not destination.groups:
                self.destinations.pop(destination.place, None)
        if not subscriber.removed:
            self.catching_up[subscriber] = None

    def at(self, member_ids: frozenset[str]) -> list[Subscriber]:
        """The subscribers whose processes are these members, as far as their places are known."""
        live = [
            subscriber
            for place, destination in self.destinations.items()
            if place[1] in member_ids
            for group in destination.groups
            for subscriber in group.recipients.subscribers
        ]
        return live + [one for one in self.catching_up if one.place is not None and one.place[1] in member_ids]

    def __len__(self) -> int:
        return len(self.by_key)

    def __repr__(self) -> str:
        return f"Subscribers({len(self)}, destinations={len(self.destinations)}, catching_up={len(self.catching_up)})"
