"""BatchingProducer: a stream of messages to one topic, published in batches.

    produce      puts a message into a bounded queue, and returns a future for its sequence number
    the sender   a task that runs while messages are queued: it publishes batches, `max_in_flight` at a time
    backpressure the producer waits, even while it closes, for a topic that is full or still delivers the batch
    an error     goes to the error handler, which decides what follows (see `rules`)
    close        publishes the queue as long as the topic accepts batches; the rest fails

Every queued message ends in exactly one way: published, failed, or cancelled by the caller. Each batch has an
idempotency key, so an activation of the topic deduplicates a retry after a lost response.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from math import inf
from typing import TYPE_CHECKING, Any, Final

from dbgrains.activation.atomic_step import ATOMIC_STEP
from dbgrains.activation.effects import Operation, record_effect
from dbgrains.activation.turn import responsible_turns
from dbgrains.config import BatchingProducerConfig
from dbgrains.config.topics import BatchAction
from dbgrains.config.topics import PublishingErrorHandler as PublishingErrorHandler
from dbgrains.config.topics import PubSubBatch as PubSubBatch
from dbgrains.errors import (
    ConfigError,
    DbgrainsError,
    DeliveryFailedError,
    MessageError,
    Outcome,
    ProducerQueueFullError,
    ProducerStoppedError,
    RequestTimeoutError,
    TopicOverloadedError,
    WrongLoopError,
)
from dbgrains.logger import get_logger
from dbgrains.model.identity import check_topic
from dbgrains.pubsub.messages import size_of_headers
from dbgrains.pubsub.publisher import MESSAGE_OVERHEAD_BYTES, object_of
from dbgrains.pubsub.rules import PublishingErrorDecision, RetryBatch, after_error, batch_length
from dbgrains.serialization.message_copy import FIXED
from dbgrains.util.failure_text import failure_fields, repr_of
from dbgrains.util.tasks import ends_task, new_task

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers
    from dbgrains.actor.system import ActorSystem
    from dbgrains.pubsub.messages import Payload, PublishResult
    from dbgrains.pubsub.publisher import Publisher
    from dbgrains.util.log_summary import LogSummary


class ProducerBatch:
    """A batch, from its first attempt until each of its messages has a result.

    A retry omits the messages that were cancelled since the last attempt. If that attempt's response was lost, the
    topic repeats it, so a response may describe an earlier attempt. Each attempt is a subset of the one before, so the
    number of messages identifies it.

    `draw_key` generates idempotency keys.
    """

    __slots__ = ("_attempts", "_draw_key", "_is_under_way", "_unsure", "items", "key", "last_error")

    def __init__(self, items: list[Produced], draw_key: Callable[[], str]) -> None:
        self.items = items
        """Messages that were not cancelled."""
        self.key = draw_key()
        self._draw_key = draw_key
        self._attempts: dict[int, list[Produced]] = {}
        """The messages that were sent with this key, by their number."""
        self._is_under_way = False
        self._unsure: DbgrainsError | None = None
        """Outcome of the first attempt that the topic may have taken."""
        self.last_error: Exception | None = None

    def sent(self) -> None:
        """Record the start of an attempt."""
        self._attempts[len(self.items)] = self.items
        self._is_under_way = True

    def published(self, result: PublishResult) -> None:
        """Resolve the messages to their numbers."""
        for number, item in enumerate(self._attempts[result.accepted], result.sequence):
            if not item.done():
                item.set_result(number)

    def not_published(self, error: Exception) -> None:
        """Record a failed attempt."""
        self._is_under_way = False
        self.last_error = error
        if isinstance(error, DbgrainsError):
            if self._unsure is None and error.outcome in (Outcome.MAY_HAVE_RUN, Outcome.RAN):
                self._unsure = error
            if error.outcome is Outcome.RAN:  # with the same key the topic would only repeat its answer
                self.key = self._draw_key()
                self._attempts.clear()
        self.forget_cancelled()

    def forget_cancelled(self) -> None:
        """Remove the cancelled messages."""
        self.items = [item for item in self.items if not item.done()]

    @property
    def outcome(self) -> Outcome:
        """Outcome of the batch as far as it is known before its end."""
        return Outcome.MAY_HAVE_RUN if self._is_under_way or self._unsure is not None else Outcome.NOT_STARTED

    def fail(self, error: Exception) -> None:
        """Fail the remaining messages. An earlier error with an unknown outcome takes precedence."""
        if self._unsure is not None and isinstance(error, DbgrainsError) and error.outcome is Outcome.NOT_STARTED:
            last, error = error, self._unsure.again()
            error.add_note(f"It was published again, and that did not start: {last}")
        for item in self.items:
            item.publish_failed(error)

    def __repr__(self) -> str:
        return f"ProducerBatch({self.key}, {len(self.items)} messages)"


LINE_MAX: Final = 1_000_000
"""Callers that may wait for queue space; more are rejected. An `asyncio.gather` of 50,000 messages must work."""

LINE_BYTES_MAX: Final = 2 * 1024**3


class Produced(asyncio.Future[int]):
    """A message and the future of its sequence number. They are one object, to save an allocation per message."""

    __slots__ = ("context", "message", "payload", "queue")

    queue: ProducerQueue
    context: Headers | None
    """Context of the caller, because the producer publishes from its own task."""
    message: Any
    payload: Payload | None
    """None in a process without connections."""

    @property
    def size_bytes(self) -> int:
        """Size of the message in a batch; 0 in a process without connections."""
        if self.payload is None:
            return 0
        size = len(self.payload[1]) + MESSAGE_OVERHEAD_BYTES
        return size if self.context is None else size + size_of_headers(self.context)

    def cancel(self, msg: Any | None = None) -> bool:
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
        """True if a message may have been cancelled since `_forget_cancelled` ran."""
        self._topic = topic
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._count_max = config.queue_count_max
        self._bytes_max = config.queue_bytes_max
        self._bytes = 0
        self._line: OrderedDict[Produced, asyncio.Future[None]] = OrderedDict()
        """Messages of the callers that wait for queue space, each with the future that its caller awaits."""
        self._line_bytes = 0

    def put(self, produced: Produced) -> None:
        """Take a message, after `check_room`."""
        if produced.payload is not None:
            self._bytes += produced.size_bytes
        self.messages.append(produced)

    async def put_in_line(self, produced: Produced) -> None:
        """Queue a message when there is space, after `check_room` found none. Raises the error of `fail_waiting`."""
        if len(self._line) >= LINE_MAX or self._line_bytes >= LINE_BYTES_MAX:
            raise ProducerQueueFullError(
                f"producer for {self._topic!r}: {len(self._line)} callers with {self._line_bytes} bytes wait for room "
                "already"
            )
        place = self._line[produced] = self._loop.create_future()
        self._line_bytes += produced.size_bytes
        try:
            await place
        except asyncio.CancelledError:
            produced.cancel()  # it may have been taken in the meantime
            if self._line.pop(produced, None) is not None:
                self._line_bytes -= produced.size_bytes
            raise

    def check_room(self) -> None:
        """Raise ProducerQueueFullError when the queue is full of messages that were not cancelled."""
        if len(self.messages) < self._count_max and self._bytes < self._bytes_max:
            return
        if self.has_cancelled:  # to look through all of them for each caller would take longer than to publish them
            self._forget_cancelled()
            self._let_in()
        if not self._has_room:
            raise ProducerQueueFullError(
                f"producer for {self._topic!r}: {len(self.messages)} messages ({self._bytes} bytes) wait already"
            )

    @property
    def has_full_batch(self) -> bool:
        """True if waiting would not make the next batch larger."""
        config = self._config
        return len(self.messages) >= config.batch_size or self._bytes >= config.batch_bytes_max or not self._has_room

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
        self._let_in()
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
        self._line_bytes = 0
        while self._line:
            _, place = self._line.popitem(last=False)
            if not place.done():
                place.set_exception(error.again())
                place.exception()  # asyncio must not complain when that one is cancelled now

    @property
    def _has_room(self) -> bool:
        return len(self.messages) < self._count_max and self._bytes < self._bytes_max

    def _let_in(self) -> None:
        while self._line and self._has_room:
            produced, place = self._line.popitem(last=False)
            self._line_bytes -= produced.size_bytes
            if not place.done():
                self.put(produced)
                place.set_result(None)

    def _forget_cancelled(self) -> None:
        """Free queue space by removing the cancelled messages."""
        self.has_cancelled = False
        self.messages[:] = [produced for produced in self.messages if not produced.done()]
        self._bytes = sum(produced.size_bytes for produced in self.messages)

    def __repr__(self) -> str:
        return f"ProducerQueue({len(self.messages)} messages, {self._bytes} bytes, {len(self._line)} in line)"


POLL_S: Final = 0.005
"""Interval at which a producer checks whether its queue is empty during a shutdown."""

LINGER_POLL_S: Final = 0.001
"""Interval at which a lingering producer checks whether its batch is full."""

FULL_TIMEOUT_S: Final = 300.0
"""Default timeout of a batch under backpressure: enough for 1,000 messages at 0.3 s each."""

DELIVERED_TIMEOUT_S: Final = 3600.0
"""Default timeout of a batch for backpressure and delivery together: enough for 1,000 messages at 3.6 s each."""

ANSWER_S: Final = 1.0
"""Minimum time that must remain to request the delivery results of a batch once more."""

log = get_logger(__name__)


class BatchingProducer:
    """Created by `cluster.batching_producer(topic)`. Use it with `async with`, or call `await aclose()`."""

    def __init__(
        self, system: ActorSystem, publisher: Publisher, topic: str, config: BatchingProducerConfig | None
    ) -> None:
        self.topic = check_topic(topic)
        self.config = publisher.within_limits(config or BatchingProducerConfig())
        self.id = system.draw_ulid()
        """Prefix of its idempotency keys."""
        self._system = system
        self._publisher = publisher
        self._waits_for_deliveries = self.config.wait_for == "delivered"
        self._timeout_s = self.config.publish_timeout_s or (
            publisher.delivery_timeout_s if self._waits_for_deliveries else publisher.accept_timeout_s
        )
        self._stall_s = self._timeout_s + publisher.accept_timeout_s
        """Time that a closing producer waits without progress: for one attempt, and then for the topic to move."""
        self._slow_timeout_s = self.config.publish_timeout_s or (
            DELIVERED_TIMEOUT_S if self._waits_for_deliveries else FULL_TIMEOUT_S
        )
        self._loop = asyncio.get_running_loop()
        self._queue = ProducerQueue(self.topic, self.config, system.summary)
        self._batches = 0
        self._ends = asyncio.Event()
        """Set when it is closing or has stopped."""
        self._closes_at = inf
        """Deadline of a close with a timeout."""
        self._stalls_at = inf
        """Deadline of a close without a timeout. Progress extends it."""
        self._stops = asyncio.Event()
        """Set when nothing is sent any more."""
        self._error: BaseException | None = None
        self._lingers = self.config.linger_s > 0
        self._publishing: set[ProducerBatch] = set()
        """Batches that are being published."""
        self._in_flight: dict[asyncio.Task[None], ProducerBatch] = {}
        self._batch_done = asyncio.Event()
        self._sender: asyncio.Task[None] | None = None
        """None while no message waits, so that a producer that is never closed leaves nothing behind."""
        self._context = copy_context()
        """Context of each sender. A batch has messages of many callers, and belongs to the turn of none of them."""
        self._context.run(ATOMIC_STEP.set, None)  # it may outlast the step that makes it

    # --- for users ----------------------------------------------------------------------------------------

    def produce(self, message: object) -> asyncio.Future[int]:
        """Queue a message. The future resolves to its sequence number when its batch is published.

        Cancel the future to withdraw a message that is queued or waits for a retry. Raises ProducerQueueFullError if
        the queue is full, and ProducerStoppedError after the producer has stopped. A message that is not serializable
        fails its own future only. Every failed message is also logged.
        """
        self._check_room()
        produced = self._made(message if message.__class__ in FIXED else self._publisher.taken(message))
        if not produced.done():
            self._put(produced)
        return produced

    def _put(self, produced: Produced) -> None:
        """Queue a message, and start a sender unless one runs."""
        self._queue.put(produced)
        if (context := self._publisher.grain_context) is not None:
            record_effect(responsible_turns(context))
        if self._sender is None or self._sender.done():
            name, context = f"dbgrains producer {self.topic}", self._context.copy()
            self._sender = new_task(self._send(), name=name, context=context, loop=self._loop)
            self._sender.add_done_callback(self._sender_ended)

    def _check_room(self) -> None:
        """Raise if the producer cannot accept a message now."""
        if not self._system.home._is_owned() and asyncio._get_running_loop() is not self._loop:
            raise WrongLoopError(
                f"the producer for {self.topic!r} was called outside of its event loop; nothing was taken. From other "
                "threads use asyncio.run_coroutine_threadsafe(producer.produce_wait(message), loop)"
            )
        if self._ends.is_set():
            raise self._ended()
        self._queue.check_room()

    def produce_wait(self, message: object) -> Coroutine[Any, Any, asyncio.Future[int]]:
        """Like `produce`, but wait while the queue is full. Callers are served in order."""
        return self._produce_wait(self._publisher.taken(message))

    async def _produce_wait(self, message: object) -> asyncio.Future[int]:
        try:
            self._check_room()
        except ProducerQueueFullError:
            is_full = True
        else:
            is_full = False
        produced = self._made(message)
        if produced.done():
            return produced
        if is_full:
            with Operation(responsible_turns(self._publisher.grain_context)):
                await self._queue.put_in_line(produced)
        else:
            self._put(produced)
        return produced

    def _made(self, message: object) -> Produced:
        """The queue entry of a message. It has already failed if the message is not serializable."""
        produced = Produced(loop=self._loop)
        produced.queue = self._queue
        produced.message = message if message.__class__ in FIXED else object_of(message)
        propagation = self._publisher.propagation
        produced.context = None if propagation is None else propagation.carried()
        try:
            produced.payload = self._publisher.encoded(message)
        except MessageError as error:
            produced.publish_failed(error)
        return produced

    @property
    def waiting_count(self) -> int:
        """Messages in the queue."""
        return len(self._queue.messages)

    @property
    def unpublished_count(self) -> int:
        """Messages in the queue, and in the batches that are being published."""
        return self.waiting_count + sum(len(batch.items) for batch in self._publishing)

    @property
    def is_stopped(self) -> bool:
        """True if the producer accepts nothing any more."""
        return self._ends.is_set()

    async def publish_waiting(self, timeout: float) -> int:
        """Wait up to `timeout` seconds until all messages are published. Returns the number that are not.

        From now on, batches do not linger.
        """
        self._lingers = False
        until = self._loop.time() + timeout
        while self._running_tasks() and not self._stops.is_set() and self._loop.time() < until:
            await asyncio.sleep(POLL_S)
        return self.unpublished_count

    async def aclose(self, timeout: float | None = None) -> None:
        """Publish the queued messages within `timeout` seconds; the rest fails. None: use `close_timeout_s`.

        A batch in backoff is retried immediately; if that fails, `on_error` decides as usual. Cancelling this call
        acts as a timeout. Closing is idempotent. If `on_error` awaits this directly, the producer stops immediately.
        """
        if asyncio.current_task() in self._running_tasks():  # it would wait for itself
            self._stop(None)
            return
        timeout_s = self.config.close_timeout_s if timeout is None else timeout
        if timeout_s is None:
            self._stalls_at = min(self._stalls_at, self._loop.time() + self._stall_s)
        else:
            self._closes_at = min(self._closes_at, self._loop.time() + timeout_s)
        self._ends.set()
        self._queue.fail_waiting(self._ended())
        try:
            until = -inf
            while (tasks := self._running_tasks()) and until < self._gives_up_at:
                until = self._gives_up_at
                _, pending = await asyncio.wait(tasks, timeout=until - self._loop.time())
                if not pending:  # the sender may have started more batches during the wait
                    until = -inf
        finally:
            self._stop(None)
            tasks = self._running_tasks()
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)

    def _running_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._sender, *self._in_flight) if task is not None and not task.done()]

    @property
    def _gives_up_at(self) -> float:
        return min(self._closes_at, self._stalls_at)

    def _note_progress(self) -> None:
        """Extend the deadline of a close: the topic has accepted a batch, or applies backpressure."""
        if self._stalls_at < inf:
            self._stalls_at = self._loop.time() + self._stall_s

    async def __aenter__(self) -> BatchingProducer:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # --- sending ------------------------------------------------------------------------------------------

    async def _send(self) -> None:
        """Gather batches and publish them, until no message waits."""
        config, queue = self.config, self._queue
        await asyncio.sleep(0)  # for the other messages of this step: a task factory may start tasks at once
        while queue.messages:
            while len(self._in_flight) >= config.max_in_flight:
                self._batch_done.clear()
                await self._batch_done.wait()
            if self._lingers and not self._ends.is_set() and not queue.has_full_batch:
                await self._linger()
            await self._publisher.turn()
            items = queue.take_batch()
            if not items:
                continue
            batch = ProducerBatch(items, self._draw_key)
            if config.max_in_flight == 1:
                await self._publish(batch)
                continue
            task = new_task(self._publish(batch), name=f"dbgrains batch {batch.key}", loop=self._loop)
            self._in_flight[task] = batch
            task.add_done_callback(self._batch_ended)

    async def _linger(self) -> None:
        """Wait for a full batch, but not long."""
        until = self._loop.time() + self.config.linger_s
        while self._lingers and not self._queue.has_full_batch and not self._ends.is_set():
            left_s = until - self._loop.time()
            await asyncio.sleep(min(left_s, LINGER_POLL_S))
            if left_s <= LINGER_POLL_S:  # what rounding leaves of the time may be too short for the clock to move
                return

    async def _publish(self, batch: ProducerBatch) -> None:
        """Publish one batch, with the retries that the error handler requests."""
        retries = 0
        only_asks = False  # the topic may have forgotten the key, so only the handler may have it published again
        until = self._loop.time() + self._slow_timeout_s
        holds_close_until = inf  # a handler may retry forever, and a close must end
        self._publishing.add(batch)
        try:
            while batch.items and not self._stops.is_set():
                left_s = until - self._loop.time()
                # None is left if the process was paused during a backoff.
                timeout_s = left_s if 0 < left_s < self._timeout_s else self._timeout_s
                try:
                    result = await self._publish_once(batch, timeout_s, only_asks=only_asks)
                except Exception as error:  # noqa: BLE001  every error is the handler's to decide on
                    batch.not_published(error)
                    pause_s = self._backpressure_s(error, until)
                    if pause_s is not None:
                        only_asks = only_asks or not isinstance(error, TopicOverloadedError)
                        holds_close_until = min(holds_close_until, until)
                        if self._loop.time() < holds_close_until:
                            self._note_progress()
                        await asyncio.sleep(pause_s)
                    else:
                        pause_s = await self._after(error, retries, batch)
                        if pause_s is None:
                            return
                        retries += 1
                        only_asks = False
                        await self._pause(pause_s)
                        until = self._loop.time() + self._slow_timeout_s
                    batch.forget_cancelled()
                else:
                    batch.published(result)
                    self._note_progress()
                    return
        except BaseException:
            batch.fail(self._ended(batch))
            raise
        finally:
            self._publishing.remove(batch)
        batch.fail(self._ended(batch))

    async def _publish_once(self, batch: ProducerBatch, timeout_s: float, *, only_asks: bool) -> PublishResult:
        publisher = self._publisher
        items = batch.items
        content = publisher.content(
            self.topic,
            [item.message for item in items],
            [item.payload for item in items if item.payload is not None],
        )
        if publisher.propagation is not None:
            content = content.with_contexts([item.context for item in items])
        batch.sent()
        result = await publisher.send(
            self.topic,
            content,
            (),
            "delivered" if self._waits_for_deliveries else "accepted",
            timeout_s,
            batch.key,
            only_asks=only_asks,
        )
        if result.failed:
            first = result.failures[0]
            raise DeliveryFailedError(
                f"{result.failed} of {result.subscribers} subscribers of {self.topic!r} did not handle all of "
                f"{result.accepted} messages from #{result.sequence} on; the first: {first.subscriber} at "
                f"#{first.sequence}: {first.error_type}: {first.text}",
                result=result,
            )
        return result

    def _draw_key(self) -> str:
        self._batches += 1
        return f"{self.id}.{self._batches}"

    def _backpressure_s(self, error: Exception, until: float) -> float | None:
        """Backoff for a topic that applies backpressure. None for other errors, and after the timeout."""
        if self._stops.is_set():
            return None
        # The next attempt needs some time for its answer.
        left_s = until - self._loop.time()
        if isinstance(error, TopicOverloadedError) and left_s > 2 * error.retry_after_s:
            return error.retry_after_s
        # The next attempt has the same key, so it waits for the same deliveries. It also shows if the topic is down.
        is_unanswered = isinstance(error, RequestTimeoutError) and error.outcome is Outcome.MAY_HAVE_RUN
        return 0.0 if self._waits_for_deliveries and is_unanswered and left_s > ANSWER_S else None

    async def _pause(self, pause_s: float) -> None:
        """Sleep, but wake up when the producer starts to close or stops."""
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await (self._stops if self._ends.is_set() else self._ends).wait()

    async def _after(self, error: Exception, retries: int, batch: ProducerBatch) -> float | None:
        """The delay before a failed batch is retried; None if it is not."""
        decision = await self._decide(error, retries, batch.items)
        step = after_error(decision, left=len(batch.items), left_s=self._gives_up_at - self._loop.time())
        if isinstance(step, RetryBatch):
            return step.after_s
        # A batch that was to be retried has not failed permanently: the producer closes first.
        batch.fail(self._ended(batch) if decision.action is BatchAction.RETRY else error)
        if step.stops:
            log.warning("producer stopped", topic=self.topic, error=str(error), failed=len(batch.items))
            self._stop(error)
        return None

    async def _decide(self, error: Exception, retries: int, items: list[Produced]) -> PublishingErrorDecision:
        handler = self.config.on_error
        if handler is None:
            return PublishingErrorDecision.FAIL_BATCH_AND_STOP
        try:
            # A topic of this process may hold the originals.
            messages = [self._publisher.copy_of(item.message, item.payload) for item in items]
            decision: object = handler(retries, error, PubSubBatch(self.topic, messages))
            if inspect.isawaitable(decision):
                decision = await decision
        except BaseException as failure:  # a handler is the application's code, and may await a task that was cancelled
            if ends_task(failure):
                raise
            log.error("on_error failed, the producer stops", topic=self.topic, **failure_fields(failure))
            return PublishingErrorDecision.FAIL_BATCH_AND_STOP
        if not isinstance(decision, PublishingErrorDecision):
            log.error("on_error decided nothing, the producer stops", topic=self.topic, answer=repr_of(decision))
            return PublishingErrorDecision.FAIL_BATCH_AND_STOP
        return decision

    # --- the end ------------------------------------------------------------------------------------------

    def _stop(self, error: BaseException | None) -> None:
        """Stop sending, and fail the queued messages."""
        if self._error is None:
            self._error = error
        self._stops.set()
        self._ends.set()
        self._queue.fail(self._ended())

    def _ended(self, batch: ProducerBatch | None = None) -> ProducerStoppedError:
        """The error for messages that are not published any more; of `batch`, if they were taken for one."""
        why = "was closed" if self._error is None else f"has stopped after an error: {self._error}"
        outcome = Outcome.NOT_STARTED
        if batch is not None:
            outcome = batch.outcome
            if self._error is None and batch.last_error is not None:
                why += f" before the batch was published; the last attempt failed: {batch.last_error}"
        stopped = ProducerStoppedError(f"the producer for {self.topic!r} {why}", outcome=outcome)
        stopped.__cause__ = self._error
        return stopped

    def _batch_ended(self, task: asyncio.Task[None]) -> None:
        batch = self._in_flight.pop(task)
        self._batch_done.set()
        if task.cancelled():  # perhaps before its first step
            batch.fail(self._ended(batch))
        elif (error := task.exception()) is not None:
            log.error("batch failed", topic=self.topic, **failure_fields(error))

    def _sender_ended(self, task: asyncio.Task[None]) -> None:
        if self._sender is task:
            self._sender = None
        error = asyncio.CancelledError("its task was cancelled") if task.cancelled() else task.exception()
        if error is not None and not self._stops.is_set():
            log.error("producer failed", topic=self.topic, **failure_fields(error))
            self._stop(error)

    def __repr__(self) -> str:
        state = "stopped" if self._stops.is_set() else "closing" if self._ends.is_set() else "running"
        return f"BatchingProducer({self.topic!r}, {state}, waiting={self.waiting_count})"


def check_producer_config(config: object) -> BatchingProducerConfig | None:
    if config is None or isinstance(config, BatchingProducerConfig):
        return config
    raise ConfigError(f"batching_producer: got {config!r:.80}; expected a BatchingProducerConfig")
