"""The demo's topic. A client publishes and subscribes to it while a member is killed.

The producer waits for delivery, and retries a batch whose outcome is unknown. The subscription is at-least-once. No
acknowledged message may be missing at the end, but duplicates are allowed.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final

from dbgrains.cluster.cluster import Cluster
from dbgrains.config import BatchingProducerConfig
from dbgrains.config.topics import PublishingErrorDecision, PubSubBatch
from dbgrains.errors import DbgrainsError
from dbgrains.pubsub.messages import TopicMessage

TOPIC: Final = "news"
PAUSE_S: Final = 0.01
SUBSCRIBE_TIMEOUT_S: Final = 30.0
CLOSE_TIMEOUT_S: Final = 30.0


class NewsFeed:
    """Publishes consecutive numbers until it is stopped, and records which ones arrive."""

    def __init__(self, cluster: Cluster) -> None:
        self.published = 0
        """Number of messages that were acknowledged as delivered."""
        self.repeated = 0
        self.epochs: set[int] = set()
        """The topic epochs seen, one for each activation of the topic."""
        self._received: set[int] = set()
        self._acknowledged: set[int] = set()
        self._cluster = cluster
        self._task: asyncio.Task[None] | None = None

    @property
    def missing(self) -> int:
        """Number of acknowledged messages that never arrived."""
        return len(self._acknowledged - self._received)

    async def start(self) -> None:
        await self._cluster.subscribe(TOPIC, self._receive, guarantee="at_least_once", timeout=SUBSCRIBE_TIMEOUT_S)
        self._task = asyncio.create_task(self._publish(), name="demo news")

    async def stop(self) -> None:
        """Flush the pending messages, and stop."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        self.published = len(self._acknowledged)

    async def _receive(self, context: Any) -> None:
        number = context.message
        self.repeated += number in self._received
        self._received.add(number)
        origin = TopicMessage.of(context)
        if origin is not None:
            self.epochs.add(origin.epoch)

    async def _publish(self) -> None:
        settings = BatchingProducerConfig(
            wait_for="delivered", on_error=_retry_batch, publish_timeout_s=10.0, close_timeout_s=CLOSE_TIMEOUT_S
        )
        number = 0
        async with self._cluster.batching_producer(TOPIC, settings) as producer:
            while True:
                with suppress(DbgrainsError):
                    future = producer.produce(number)
                    future.add_done_callback(lambda done, number=number: self._delivered(done, number))  # type: ignore[misc]
                    number += 1
                await asyncio.sleep(PAUSE_S)

    def _delivered(self, done: asyncio.Future[int], number: int) -> None:
        if not done.cancelled() and done.exception() is None:
            self._acknowledged.add(number)


async def _retry_batch(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
    return PublishingErrorDecision.retry_batch_after(0.1)
