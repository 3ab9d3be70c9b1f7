"""Clusters, messages and subscribers for the tests of topics."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from dbgrains import PID, Cluster, ClusterKind, ConfigError, Props, SingleNodeIdentityLookup
from dbgrains.config import ClusterConfig, TopicsConfig
from dbgrains.pubsub.messages import TopicMessage
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of

QUICK = TopicsConfig(
    subscriber_timeout_s=2.0, retry_min_s=0.01, retry_max_s=0.1, member_gone_after_s=0.2, client_gone_after_s=0.2
)
"""Short timeouts and backoffs."""


@dataclass(frozen=True)
class Chat:
    """A serializable message with a string."""

    text: str


@dataclass(frozen=True)
class Number:
    """A serializable message with a number."""

    value: int


class Unknown:
    """A message that is not serializable."""


MESSAGES = (Chat, Number)


class User:
    """A grain that records its messages in `inbox`, by identity."""

    def __init__(self, inbox: dict[str, list[Any]]) -> None:
        self._inbox = inbox

    def receive(self, context: Any) -> object:
        """Record topic messages, and reply only to "ping"."""
        message = context.message
        if isinstance(message, Chat | Number):
            self._inbox.setdefault(context.identity, []).append((message, TopicMessage.of(context)))
        elif message == "ping":
            return "pong"
        return None


def user_kind(inbox: dict[str, list[Any]]) -> ClusterKind:
    """The kind `user`."""
    return ClusterKind("user", Props.from_producer(lambda: User(inbox)))


@asynccontextmanager
async def alone(
    config: TopicsConfig = QUICK, kinds: tuple[ClusterKind, ...] = (), *, waits: bool = True
) -> AsyncIterator[Cluster]:
    """A cluster of one member that opens no port. With `waits`, calls to a full queue wait instead of failing."""
    topics = Topics(MemorySubscriberStore(), config)
    lookup = SingleNodeIdentityLookup()
    cluster_config = ClusterConfig() if waits else ClusterConfig(waiting_line=None)
    async with Cluster(name="alone", lookup=lookup, kinds=kinds, extensions=[topics], config=cluster_config) as cluster:
        yield cluster


@asynccontextmanager
async def several(
    count: int = 3,
    *,
    kinds: tuple[ClusterKind, ...] = (),
    client: bool = False,
    config: TopicsConfig = QUICK,
    store: MemorySubscriberStore | None = None,
    messages: tuple[type, ...] = MESSAGES,
) -> AsyncIterator[ClusterFixture]:
    """Members on an in-memory network that share a subscriber store."""
    shared = store or MemorySubscriberStore()
    async with cluster_of(
        count, kinds=kinds, client=client, messages=messages, extensions=lambda: [Topics(shared, config)]
    ) as cluster:
        yield cluster


async def subscribe_as_stored(cluster: Any, topic: str, subscriber: Any, *, guarantee: Any, **options: Any) -> Any:
    """Subscribe with any guarantee. On a non-persistent topic, a grain is at-least-once only by a renewal."""
    try:
        return await cluster.subscribe(topic, subscriber, guarantee=guarantee, **options)
    except ConfigError:
        await cluster.subscribe(topic, subscriber, guarantee="at_most_once", **options)
        return await cluster.subscribe(topic, subscriber, guarantee=guarantee, **options)


class Collector:
    """A handler that records its messages."""

    def __init__(self) -> None:
        self.messages: list[Any] = []
        self.origins: list[TopicMessage] = []

    async def __call__(self, context: Any) -> None:
        self.messages.append(context.message)
        origin = TopicMessage.of(context)
        assert origin is not None
        self.origins.append(origin)

    @property
    def count(self) -> int:
        return len(self.messages)


class SlowCollector(Collector):
    """A collector that blocks until `go` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.go = asyncio.Event()
        self.began = 0

    async def __call__(self, context: Any) -> None:
        self.began += 1
        await self.go.wait()
        await super().__call__(context)


class ThrowingCollector(Collector):
    """A collector that raises for messages that match `is_bad`, at most `times` times in total."""

    def __init__(self, is_bad: Callable[[Any], bool], times: int = 1_000_000) -> None:
        super().__init__()
        self._is_bad = is_bad
        self._left = times
        self.thrown = 0

    async def __call__(self, context: Any) -> None:
        if self._left and self._is_bad(context.message):
            self._left -= 1
            self.thrown += 1
            raise ValueError(f"cannot bear {context.message}")
        await super().__call__(context)


class Inbox:
    """An actor that records its messages."""

    def __init__(self, messages: list[Any]) -> None:
        self._messages = messages

    def receive(self, context: Any) -> None:
        """Record the message, unless it is a lifecycle message."""
        if isinstance(context.message, Chat | Number | str):
            self._messages.append(context.message)


def spawn_inbox(cluster: Cluster) -> tuple[PID, list[Any]]:
    """Spawn an `Inbox`. Returns its PID and the list of its messages."""
    messages: list[Any] = []
    return cluster.system.root.spawn(Props.from_producer(lambda: Inbox(messages))), messages
