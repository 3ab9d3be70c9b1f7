"""Access to stored topics from outside the cluster, for export and import.

A `SubscriberStore` cannot list its topics, and reads a subscriber list only by opening it, which fences the topic's
activation. A `TopicDatabase` adds both as plain reads. `redis.subscribers` and `postgres.topics` implement it.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NamedTuple, Protocol

from dbgrains.pubsub.message_log import MessageLog
from dbgrains.pubsub.subscriber_store import SubscriberStore


class SubscriberList(NamedTuple):
    """The fields of an `OpenedTopic`, as they are stored. `guarantees` is by subscriber key."""

    epoch: int
    sequence: int
    guarantees: Mapping[str, str]


class StoreWithLog(SubscriberStore, Protocol):
    @property
    def log(self) -> MessageLog: ...


class TopicDatabase(Protocol):
    """The topics of a cluster, in a store that has not been started yet."""

    cluster: str

    @property
    def store(self) -> StoreWithLog: ...

    def reading(self) -> AbstractAsyncContextManager[None]:
        """Connect for the duration of the block. `names` and `subscribers` work only inside it."""

    async def names(self) -> Sequence[str]: ...

    async def subscribers(self, topic: str) -> SubscriberList: ...


@asynccontextmanager
async def started(store: SubscriberStore, cluster: str) -> AsyncIterator[None]:
    await store.start(cluster)
    try:
        yield
    finally:
        await store.stop()
