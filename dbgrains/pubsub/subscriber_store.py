"""SubscriberStore: the storage interface for subscriptions, and an in-memory implementation.

A topic *opens* its list when it is activated. It gets the subscribers and a new, larger epoch, which fences all changes
under older ones. So a stale activation can neither restore nor remove a subscriber. A list is changed entry by entry,
and only written as a whole by `restore`, after the store has lost it (`Changed.LOST`).

A store may also have a `message_log`. `backends/redis/subscribers` implements both for Redis, and
`dbgrains.testing.conformance.subscriber_store` tests a custom store.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from dbgrains.actor.pid import PID
from dbgrains.errors import ConfigError
from dbgrains.model.identity import ClusterIdentity
from dbgrains.pubsub.message_log import Changed, MemoryMessageLog
from dbgrains.pubsub.subscription import TopicSubscription, subscriber_key


@dataclass(frozen=True, slots=True)
class OpenedTopic:
    """The list of a topic, as `open` has read it."""

    epoch: int
    subscriptions: tuple[TopicSubscription, ...]
    sequence: int = 0
    """The last sequence number of the previous activation; 0 if that did not stop gracefully, or the topic is new."""


class SubscriberStore(Protocol):
    """Stores the list of subscribers of each topic.

    All methods raise StorageError. A topic whose list cannot be read fails to activate.
    """

    async def start(self, cluster: str) -> None:
        """Prepare to serve this cluster, or raise an error."""

    async def stop(self) -> None:
        """Release the store's connections."""

    async def open(self, topic: str) -> OpenedTopic:
        """Read the list and start a new epoch, atomically."""

    async def change(
        self, topic: str, epoch: int, added: Sequence[TopicSubscription], removed: Sequence[TopicSubscription]
    ) -> Changed:
        """Add, replace and remove subscribers, if `epoch` is current.

        Without any changes, this only checks that the list exists and still has this epoch.
        """

    async def find_missing(self, topic: str, subscriptions: Sequence[TopicSubscription]) -> Sequence[int]:
        """Return the indexes of those `subscriptions` that the list does not have, or has with another guarantee.

        Changes nothing.
        """

    async def restore(self, topic: str, epoch: int, subscriptions: Sequence[TopicSubscription]) -> Changed:
        """Rewrite a lost list under `epoch`. Returns FENCED if another activation has opened it since."""

    async def close(self, topic: str, epoch: int, sequence: int) -> None:
        """Record that the topic stopped gracefully after message `sequence`. Does nothing under an older epoch.

        An empty list may be deleted then, as long as the next epoch is larger.
        """


@dataclass(slots=True)
class _List:
    epoch: int = 0
    sequence: int = 0
    subscriptions: dict[str, TopicSubscription] = field(default_factory=dict)


class MemorySubscriberStore:
    """Stores subscriptions in this process, so they are lost when it exits. Members of one process share one store.

    Members without a database may each have their own store. A topic that moves then loses its subscribers: functions
    and actors are resubscribed within `TopicsConfig.refresh_interval_s`, and grains must resubscribe themselves.

    `wall` returns the Unix time.
    """

    can_open_early: Final = True
    """True if `Topics.open` may start the store before the other extensions."""

    def __init__(self, *, wall: Callable[[], float] = time.time) -> None:
        self._wall = wall
        self._clusters: dict[str, tuple[dict[str, _List], MemoryMessageLog]] = {}
        """The data of each cluster name. The store serves one at a time, which `start` puts in `_lists` and `log`."""
        self._lists: dict[str, _List] = {}
        """The subscriptions of each topic."""
        self.log = MemoryMessageLog(self._check)
        """The retained messages of persistent topics."""
        self.addresses: set[str] = set()
        """Addresses of the members that have used this store. Other members have stores of their own."""
        self._members_count = 0
        """The running members that use this store. While there are any, it serves only their cluster, `_cluster`."""
        self._epoch = 0
        """The last epoch that `open` has given to a topic."""
        self._cluster = ""

    async def start(self, cluster: str) -> None:
        if self._members_count and cluster != self._cluster:
            raise ConfigError(
                f"cluster {cluster!r}: its MemorySubscriberStore already serves cluster {self._cluster!r}; create "
                "another one"
            )
        self._cluster = cluster
        self._members_count += 1
        self._lists, self.log = self._clusters.setdefault(cluster, ({}, MemoryMessageLog(self._check)))

    async def stop(self) -> None:
        """Keep the lists: other members may still use the store."""
        self._members_count -= 1

    async def open(self, topic: str) -> OpenedTopic:
        found = self._lists.setdefault(topic, _List())
        # A timestamp, as in Redis, so that it exceeds the epochs from other members' stores.
        self._epoch = max(self._epoch + 1, int(self._wall() * 1000))
        found.epoch = self._epoch
        sequence, found.sequence = found.sequence, 0
        return OpenedTopic(found.epoch, tuple(found.subscriptions.values()), sequence)

    async def change(
        self, topic: str, epoch: int, added: Sequence[TopicSubscription], removed: Sequence[TopicSubscription]
    ) -> Changed:
        await asyncio.sleep(0)  # as a database round trip does, so that a test sees the same races
        changed = self._check(topic, epoch)
        if changed is Changed.DONE:
            found = self._lists[topic]
            for subscription in removed:
                found.subscriptions.pop(subscription.key, None)
            _add(found, added)
        return changed

    def _check(self, topic: str, epoch: int) -> Changed:
        found = self._lists.get(topic)
        if found is None:
            return Changed.LOST
        return Changed.DONE if found.epoch == epoch else Changed.FENCED

    async def find_missing(self, topic: str, subscriptions: Sequence[TopicSubscription]) -> Sequence[int]:
        stored = self._lists.get(topic, _List()).subscriptions
        return [
            index for index, subscription in enumerate(subscriptions) if stored.get(subscription.key) != subscription
        ]

    async def restore(self, topic: str, epoch: int, subscriptions: Sequence[TopicSubscription]) -> Changed:
        found = self._lists.get(topic)
        if found is not None and found.epoch != epoch:
            return Changed.FENCED
        found = self._lists[topic] = _List(epoch)
        self._epoch = max(self._epoch, epoch)
        _add(found, subscriptions)
        return Changed.DONE

    async def close(self, topic: str, epoch: int, sequence: int) -> None:
        found = self._lists.get(topic)
        if found is None or found.epoch != epoch:
            return
        if found.subscriptions:
            found.sequence = sequence
        else:
            del self._lists[topic]

    def forget(self, topic: str, subscriber: PID | ClusterIdentity | None = None) -> None:
        """Delete a list or one of its subscribers, to simulate data loss in tests."""
        if subscriber is None:
            self._lists.pop(topic, None)
            self.log.forget(topic)
        elif topic in self._lists:
            self._lists[topic].subscriptions.pop(subscriber_key(subscriber), None)

    def __repr__(self) -> str:
        return f"MemorySubscriberStore({len(self._lists)} topics)"


def _add(found: _List, subscriptions: Iterable[TopicSubscription]) -> None:
    for subscription in subscriptions:
        found.subscriptions[subscription.key] = subscription
