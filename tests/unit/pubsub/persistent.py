"""A cluster with persistent topics, and helpers that read, damage and deactivate them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

from dbgrains import Cluster, SingleNodeIdentityLookup, Topics
from dbgrains.config import TopicsConfig
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from tests.support.topics import (
    QUICK,
)
from tests.support.waiting import until

KEEP = {"kept": timedelta(hours=1), "room/*": timedelta(minutes=1)}


@asynccontextmanager
async def keeping(
    store: MemorySubscriberStore | None = None, config: TopicsConfig = QUICK, **options: Any
) -> AsyncIterator[Cluster]:
    topics = Topics(store or MemorySubscriberStore(), config, keep=KEEP)
    async with Cluster("kept", lookup=SingleNodeIdentityLookup(), extensions=[topics], **options) as cluster:
        yield cluster


async def numbers(cluster: Cluster, topic: str, count: int, **where: Any) -> list[Any]:
    """The next messages of a topic."""
    found: list[Any] = []
    async with asyncio.timeout(10):
        async for message in cluster.messages(topic, **where):
            found.append(message)
            if len(found) == count:
                break
    return found


def lose(cluster: Cluster, store: MemorySubscriberStore, *numbers: int) -> None:
    """Delete the batches that end at these sequence numbers from the log, and clear the topic's cache."""
    cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()
    batches = store.log._logs["kept"].batches
    for batch in [one for one in batches if one.last.sequence in numbers]:
        batches.remove(batch)


async def end_topic(cluster: Cluster) -> None:
    """Deactivate the topic until its next use, as if its member had left."""
    cluster.pubsub._runtime.reactivate = lambda _: None
    cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
    await until(lambda: not cluster.pubsub.statistics().topics)
