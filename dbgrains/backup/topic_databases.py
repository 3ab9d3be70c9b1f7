"""Access to stored topics from outside the cluster, for export and import.

A `SubscriberStore` cannot list its topics, and reads a subscriber list only by opening it, which fences the topic's
activation. The classes here add both as plain reads.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, NamedTuple, TypeAlias
from urllib.parse import unquote

from dbgrains.backends.postgres.pool import PostgresPool
from dbgrains.backends.postgres.topics import PostgresSubscriberStore
from dbgrains.backends.redis.client.client import as_text
from dbgrains.backends.redis.client.scan import scan
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.pubsub.subscriber_store import SubscriberStore

_HAS_TOPICS: Final = "SELECT to_regclass('dbgrains_topics') IS NOT NULL"


class SubscriberList(NamedTuple):
    """The fields of an `OpenedTopic`, as they are stored. `guarantees` is by subscriber key."""

    epoch: int
    sequence: int
    guarantees: Mapping[str, str]


class RedisTopics:
    """The topics in a `RedisSubscriberStore` that has not been started yet."""

    def __init__(self, cluster: str, store: RedisSubscriberStore) -> None:
        self.cluster = cluster
        self.store = store

    def reading(self) -> AbstractAsyncContextManager[None]:
        """Connect for the duration of the block."""
        return started(self.store, self.cluster)

    async def names(self) -> Sequence[str]:
        """The topics that have any key: a log can outlive its empty subscriber list."""
        client, prefix = self.store._redis.client, self.store._prefix
        assert client is not None
        keys = [key async for page in scan(client, f"{prefix}*") for key in page]
        return sorted({unquote(key.removeprefix(prefix).partition("}")[0]) for key in keys})

    async def subscribers(self, topic: str) -> SubscriberList:
        stored = await self.store._redis.command("HGETALL", self.store._key(topic))
        pairs = stored.items() if isinstance(stored, Mapping) else zip(stored[::2], stored[1::2], strict=True)
        fields = {as_text(field): as_text(value) for field, value in pairs}
        guarantees = {key: value for key, value in fields.items() if not key.startswith("@")}
        return SubscriberList(int(fields.get("@e", 0)), int(fields.get("@q", 0)), guarantees)


class PostgresTopics:
    """The topics in a `PostgresSubscriberStore` that has not been started yet.

    If `state_pool` is for the same database, reads use it. They are then part of its snapshot, and create no tables.
    """

    def __init__(self, cluster: str, store: PostgresSubscriberStore, state_pool: PostgresPool | None) -> None:
        self.cluster = cluster
        self.store = store
        self._state_pool = state_pool

    def reading(self) -> AbstractAsyncContextManager[None]:
        """Connect for the duration of the block."""
        pool, own = self._state_pool, self.store._new_pool()
        if pool is not None and (pool._url, pool._options) == (own._url, own._options):
            return self._borrowing(pool)
        return started(self.store, self.cluster)

    @asynccontextmanager
    async def _borrowing(self, pool: PostgresPool) -> AsyncIterator[None]:
        self.store._cluster, self.store._pool = self.cluster, pool
        try:
            yield
        finally:
            self.store._pool = None

    async def names(self) -> Sequence[str]:
        async with self.store.pool.connection() as connection:
            if not await connection.fetchval(_HAS_TOPICS):
                return []
            rows = await connection.fetch("SELECT topic FROM dbgrains_topics WHERE cluster = $1", self.cluster)
        return sorted(topic for (topic,) in rows)

    async def subscribers(self, topic: str) -> SubscriberList:
        where, key = "WHERE cluster = $1 AND topic = $2", self.store.place(topic)
        async with self.store.pool.connection() as connection:
            epoch, sequence = await connection.fetchrow(f"SELECT epoch, sequence FROM dbgrains_topics {where}", *key)
            rows = await connection.fetch(f"SELECT subscriber, guarantee FROM dbgrains_subscribers {where}", *key)
        return SubscriberList(epoch, sequence, dict(rows))


TopicDatabase: TypeAlias = RedisTopics | PostgresTopics


@asynccontextmanager
async def started(store: SubscriberStore, cluster: str) -> AsyncIterator[None]:
    await store.start(cluster)
    try:
        yield
    finally:
        await store.stop()
