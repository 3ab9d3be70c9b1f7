"""The messages of a `BatchingProducer`: first in its bounded queue, then in a batch until each has a result."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from dbgrains.config import BatchingProducerConfig
from dbgrains.errors import DbgrainsError, Outcome, ProducerQueueFullError
from dbgrains.pubsub.messages import size_of_headers
from dbgrains.pubsub.publishing.publisher import MESSAGE_OVERHEAD_BYTES
from dbgrains.pubsub.rules import batch_length
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.errors import PublishResult
lazy from dbgrains.logs.log_summary import LogSummary
lazy from dbgrains.pubsub.messages import Payload
lazy from dbgrains.pubsub.publishing.outage import Outage

LINE_MAX: Final = 1_000_000
"""Callers that may wait for queue space; more are rejected. An `asyncio.gather` of 50,000 messages must work."""

LINE_BYTES_MAX: Final = 2 * 1024**3


class Produced(asyncio.Future[int]):
    """A message and the future of its sequence number. They are one object, to save an allocation per message."""

    __slots__ = ("context", "message", "payload", "queue")

    queue: ProducerQueue
    context: Headers | None
    """Context of the caller, because the producer publishes from its own task."""
    message: object
    payload: Payload | None
    """None if messages never leave this process."""

    @property
    def size_bytes(self) -> int:
        """Size of the message in a batch; 0 if it is not encoded."""
        if self.payload is None:
            return 0
        size = len(self.payload[1]) + MESSAGE_OVERHEAD_BYTES
        return size if self.context is None else size + size_of_headers(self.context)

    def cancel(self, msg: object = None) -> bool:
        """Cancel the message, which may free queue space."""
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self.queue.has_cancelled = True
        return is_cancelled

    def publish_failed(self, error: BaseException) -> None:
        """Fail the future, and log that, because few callers await each future."""
        if not self.done():
            self.set_exception(error)
            self.exception()  # or asyncio would log each one
            self.queue.log_failure(self.message, error)


class ProducerQueue:
    """Messages in the order in which they were produced."""

    def __init__(self, topic: str, config: BatchingProducerConfig, summary: LogSummary) -> None:
        self._summary = summary
        self.messages: list[Produced] = []
        self.has_cancelled = False
        """True if a message may have been cancelled since `_remove_cancelled` ran."""
        self._topic = topic
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._count_max = config.queue_count_max
        self._bytes_max = config.queue_bytes_max
        self._bytes = 0
        self._waiting: OrderedDict[Produced, asyncio.Future[None]] = OrderedDict()
        """Messages of the callers that wait for queue space, each with the future that its caller awaits."""
        self._waiting_bytes = 0

    def put(self, produced: Produced) -> None:
        """Queue a message. Call `check_capacity` first."""
        if produced.payload is not None:
            self._bytes += produced.size_bytes
        self.messages.append(produced)

    async def put_when_free(self, produced: Produced) -> None:
        """Wait for capacity, then queue a message. Raises the error that is passed to `fail_waiting`."""
        if len(self._waiting) >= LINE_MAX or self._waiting_bytes >= LINE_BYTES_MAX:
            raise ProducerQueueFullError(
                f"producer for {self._topic!r}: {len(self._waiting)} callers with {self._waiting_bytes} bytes are "
                "already waiting for queue space"
            )
        admitted = self._waiting[produced] = self._loop.create_future()
        self._waiting_bytes += produced.size_bytes
        try:
            await admitted
        except asyncio.CancelledError:
            produced.cancel()  # it may have been admitted already
            if self._waiting.pop(produced, None) is not None:
                self._waiting_bytes -= produced.size_bytes
            raise

    def check_capacity(self) -> None:
        """Raise ProducerQueueFullError when the queue is full of messages that were not cancelled."""
        if len(self.messages) < self._count_max and self._bytes < self._bytes_max:
            return
        if self.has_cancelled:  # a scan for each caller would cost more than publishing
            self._remove_cancelled()
            self._admit_waiting()
        if not self._has_capacity:
            raise ProducerQueueFullError(
                f"producer for {self._topic!r}: {len(self.messages)} messages ({self._bytes} bytes) are already queued"
            )

    @property
    def has_full_batch(self) -> bool:
        """True if waiting would not make the next batch larger."""
        config = self._config
        return (
            len(self.messages) >= config.batch_size or self._bytes >= config.batch_bytes_max or not self._has_capacity
        )

    def take_batch(self) -> list[Produced]:
        """The next batch, without cancelled messages."""
        messages = self.messages
        config = self._config
        if self._bytes <= config.batch_bytes_max:
            batch = messages[: config.batch_size]
        else:
            sizes = (produced.size_bytes for produced in messages)
            batch = messages[: batch_length(sizes, config.batch_size, config.batch_bytes_max)]
        del messages[: len(batch)]
        if self._bytes:
            self._bytes -= sum(produced.size_bytes for produced in batch)
        self._admit_waiting()
        return [produced for produced in batch if not produced.done()]

    def fail(self, error: DbgrainsError) -> None:
        """Fail all queued messages."""
        messages, self.messages = self.messages, []
        self._bytes = 0
        for produced in messages:
            produced.publish_failed(error)
        self.fail_waiting(error)

    def log_failure(self, message: object, error: BaseException) -> None:
        about = {"message": type(message).__name__}
        self._summary.warning(
            "message of a producer failed", about, error, topic=self._topic, type=type(error).__name__
        )

    def fail_waiting(self, error: DbgrainsError) -> None:
        """Fail the callers that wait for queue space."""
        self._waiting_bytes = 0
        while self._waiting:
            _, admitted = self._waiting.popitem(last=False)
            if not admitted.done():
                admitted.set_exception(error.again())
                admitted.exception()  # avoids asyncio's warning if the caller is cancelled now

    @property
    def _has_capacity(self) -> bool:
        return len(self.messages) < self._count_max and self._bytes < self._bytes_max

    def _admit_waiting(self) -> None:
        while self._waiting and self._has_capacity:
            produced, admitted = self._waiting.popitem(last=False)
            self._waiting_bytes -= produced.size_bytes
            if not admitted.done():
                self.put(produced)
                admitted.set_result(None)

    def _remove_cancelled(self) -> None:
        """Free queue space by removing the cancelled messages."""
        self.has_cancelled = False
        self.messages[:] = [produced for produced in self.messages if not produced.done()]
        self._bytes = sum(produced.size_bytes for produced in self.messages)


class ProducerBatch:
    """A batch, from its first attempt until each of its messages has a result.

    A retry omits the messages that were cancelled since the last attempt. If that attempt's response was lost, the
    topic resends it, so a response may describe an earlier attempt. Each attempt is a subset of the previous one, so
    the number of messages identifies it.

    `new_key` generates idempotency keys.
    """

    __slots__ = (
        "_attempts", "_new_key", "_uncertain", "created_at", "is_in_flight", "is_overtaken", "items", "key",
        "last_error", "outage",
    )  # fmt: skip

    def __init__(self, items: list[Produced], new_key: Callable[[], str], now: float) -> None:
        self.created_at = now
        self.outage: Outage | None = None
        """Set once a producer without `on_error` tries to resend it."""
        self.is_overtaken = False
        """True if a later batch was or may have been published. That needs a `max_in_flight` above 1."""
        self.items = items
        """Messages that were not cancelled."""
        self.key = new_key()
        self._new_key = new_key
        self._attempts: dict[int, list[Produced]] = {}
        """The messages of each attempt with this key, by their count."""
        self.is_in_flight = False
        self._uncertain: DbgrainsError | None = None
        """The error of the first attempt that the topic may have accepted."""
        self.last_error: Exception | None = None

    def sent(self) -> None:
        """Record the start of an attempt."""
        self._attempts[len(self.items)] = self.items
        self.is_in_flight = True

    def published(self, result: PublishResult) -> None:
        """Resolve the messages to their numbers."""
        for number, item in enumerate(self._attempts[result.accepted], result.sequence):
            if not item.done():
                item.set_result(number)

    def not_published(self, error: Exception) -> None:
        """Record a failed attempt."""
        self.is_in_flight = False
        self.last_error = error
        if isinstance(error, DbgrainsError):
            if self._uncertain is None and error.outcome in (Outcome.MAY_HAVE_RUN, Outcome.RAN):
                self._uncertain = error
            if error.outcome is Outcome.RAN:  # with the same key the topic would return the same result
                self.key = self._new_key()
                self._attempts.clear()
        self.remove_cancelled()

    def remove_cancelled(self) -> None:
        self.items = [item for item in self.items if not item.done()]

    @property
    def outcome(self) -> Outcome:
        """The outcome of the batch so far."""
        return Outcome.MAY_HAVE_RUN if self.is_in_flight or self._uncertain is not None else Outcome.NOT_STARTED

    def fail(self, error: Exception) -> None:
        """Fail the remaining messages. An earlier error with an unknown outcome takes precedence."""
        if self._uncertain is not None and isinstance(error, DbgrainsError) and error.outcome is Outcome.NOT_STARTED:
            last, error = error, self._uncertain.again()
            error.add_note(f"A later retry did not start: {last}")
        for item in self.items:
            item.publish_failed(error)
