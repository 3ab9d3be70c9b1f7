"""DeadLetterPublisher: publishes messages that at-least-once subscribers did not handle to the dead-letter topic.

That topic is a topic like any other: subscribe to it to get the messages. If one of its own subscribers doesn't handle
a message, the message is logged and dropped.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dbgrains.actor.failure_text import text_of
from dbgrains.config import BatchingProducerConfig
from dbgrains.config.topics import PublishingErrorDecision, PubSubBatch
from dbgrains.errors import ProducerQueueFullError, ProducerStoppedError
from dbgrains.pubsub.producer import BatchingProducer

if TYPE_CHECKING:
    from dbgrains.pubsub.messages import TopicDeadLetter
    from dbgrains.pubsub.publisher import Publisher
    from dbgrains.pubsub.runtime import TopicRuntime

ATTEMPTS_MAX: Final = 5
PAUSE_S: Final = 0.2


class DeadLetterPublisher:
    """Gives the dead letters of all topics of a process to one producer."""

    def __init__(self, runtime: TopicRuntime, publisher: Publisher) -> None:
        self._topic = runtime.config.dead_letter_topic
        self._runtime = runtime
        config = BatchingProducerConfig(on_error=self._decide)
        self._producer = BatchingProducer(runtime.system, publisher, self._topic, config)
        self._last: asyncio.Future[int] | None = None
        """The last dead letter that was taken. All others are published before it."""

    def take(self, letter: TopicDeadLetter) -> None:
        """Publish a dead letter soon. While too many wait, it is logged and dropped."""
        self._runtime.statistics.dead_lettered += 1
        if letter.topic == self._topic:
            return
        try:
            produced = self._producer.produce(letter)
        except (ProducerQueueFullError, ProducerStoppedError) as error:
            self._log_loss(letter.topic, 1, error)
            return
        if produced.done():  # it can't travel
            self._log_loss(letter.topic, 1, produced.exception())
        else:
            self._last = produced

    def _decide(self, retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        if retries + 1 < ATTEMPTS_MAX:
            return PublishingErrorDecision.retry_batch_after(PAUSE_S * 2**retries)
        self._log_loss(self._topic, len(batch.messages), error)
        return PublishingErrorDecision.FAIL_BATCH_AND_CONTINUE

    def _log_loss(self, topic: str, count: int, error: BaseException | None) -> None:
        about = {"topic": topic, "count": count, "text": "" if error is None else text_of(error)}
        self._runtime.summary.error("dead letters lost", about, member=self._runtime.system.id)

    async def emptied(self, timeout_s: float) -> None:
        """Wait until all are published, but not long."""
        if self._last is not None:
            await asyncio.wait((self._last,), timeout=timeout_s)

    async def close(self) -> None:
        await self._producer.aclose(0.0)

    def __repr__(self) -> str:
        return f"DeadLetterPublisher({self._producer!r})"
