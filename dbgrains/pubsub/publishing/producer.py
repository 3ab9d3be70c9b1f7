"""BatchingProducer: publishes a stream of messages to one topic in batches.

    produce        puts a message into a bounded queue, and returns a future for its sequence number
    sender task    runs while messages are queued, and publishes up to `max_in_flight` batches at a time
    backpressure   the producer waits, even during a close, for a topic that is full or still delivers the batch
    errors         go to the error handler, which decides what follows (see `rules`)
    outages        without a handler, a batch is resent for a limited time (see `outage`); then the producer stops
    close          publishes the queue as long as the topic accepts batches; the remaining messages fail

Every queued message has exactly one outcome: published, failed, or cancelled by the caller. Each batch has an
idempotency key, so an activation of the topic deduplicates a retry after a lost response.
"""

import asyncio
import inspect
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta
from enum import Enum
from math import inf
from typing import Any, Final

from dbgrains.concurrency.tasks import ends_task, new_task
from dbgrains.config import BatchingProducerConfig, described_type
from dbgrains.config.durations import in_seconds
from dbgrains.config.topics import BatchAction, PublishingErrorDecision, PubSubBatch
from dbgrains.core.activation.turns.effects import Operation, record_effect
from dbgrains.core.activation.turns.keyed_method import PASS_KEY, check_not_repeated
from dbgrains.core.activation.turns.open_transaction import (
    OPEN_TRANSACTION,
    check_direct_effect,
    check_may_publish,
    count_direct_effect,
)
from dbgrains.core.activation.turns.turn import responsible_turns
from dbgrains.core.grains.idempotency_key import TRAVEL_TIME_MAX_S
from dbgrains.errors import (
    ConfigError,
    DeliveryFailedError,
    MessageError,
    Outcome,
    ProducerQueueFullError,
    ProducerStoppedError,
    RequestError,
    RequestTimeoutError,
    TopicOverloadedError,
    WrongLoopError,
)
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import check_topic
from dbgrains.pubsub.publishing.outage import ATTEMPT_MIN_S, Outage, is_key_retained, is_reply_withheld, may_be_outage
from dbgrains.pubsub.publishing.producer_queue import Produced, ProducerBatch, ProducerQueue
from dbgrains.pubsub.publishing.publisher import object_of
from dbgrains.pubsub.rules import RetryBatch, after_error
from dbgrains.serialization.classes import SCALAR_TYPES
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.errors import PublishResult
lazy from dbgrains.pubsub.publishing.publisher import Publisher

POLL_S: Final = 0.005
"""Interval at which a producer checks whether its queue is empty during a shutdown."""

LINGER_POLL_S: Final = 0.001
"""Interval at which a lingering producer checks whether its batch is full."""

FULL_TIMEOUT_S: Final = 300.0
"""Default timeout of a batch under backpressure: enough for 1,000 messages at 0.3 s each."""

DELIVERED_TIMEOUT_S: Final = 3600.0
"""Default timeout of a batch for backpressure and delivery together: enough for 1,000 messages at 3.6 s each."""

RESPONSE_S: Final = 1.0
"""Minimum time that must remain to request the delivery results of a batch once more."""

log = get_logger(__name__)


class Phase(Enum):
    RUNNING = "running"
    CLOSING = "closing"
    """Rejects new messages, and publishes the queued ones."""
    STOPPED = "stopped"


RUNNING, CLOSING, STOPPED = Phase


class ProducerLifecycle:
    """The phase of a producer, and the deadline of its close."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stall_s: float) -> None:
        """A close without a timeout gives up after `stall_s` without progress."""
        self.phase = RUNNING
        self.error: BaseException | None = None
        """The error that stopped the producer."""
        self._loop, self._stall_s = loop, stall_s
        self._changed = asyncio.Event()
        self._closes_at = inf
        """The fixed deadline of a close with a timeout."""
        self._stalls_at = inf
        """The deadline of a close without a timeout. Progress postpones it."""

    @property
    def deadline(self) -> float:
        return min(self._closes_at, self._stalls_at)

    def close(self, timeout_s: float | None) -> None:
        if timeout_s is None:
            self._stalls_at = min(self._stalls_at, self._loop.time() + self._stall_s)
        else:
            self._closes_at = min(self._closes_at, self._loop.time() + timeout_s)
        self._enter(CLOSING)

    def stop(self, error: BaseException | None) -> None:
        if self.error is None:
            self.error = error
        self._enter(STOPPED)

    def _enter(self, phase: Phase) -> None:
        if self.phase not in (phase, STOPPED):
            self.phase = phase
            self._changed.set()
            self._changed.clear()

    def record_progress(self) -> None:
        """Extend the deadline of a close: the topic has accepted a batch, or applies backpressure."""
        if self._stalls_at < inf:
            self._stalls_at = self._loop.time() + self._stall_s

    async def sleep(self, delay_s: float) -> None:
        """Sleep, but wake up when the phase changes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                if self.phase is not STOPPED:
                    await self._changed.wait()


class BatchingProducer:
    """Publishes a stream of messages to one topic in batches. `cluster.batching_producer(topic)` creates it.

    Use it with `async with`, or call `await aclose()`, so that the queued messages are published.

    Without `on_error`, it resends a batch through an outage of the database, for at most the lease's `ttl_s` plus 5 s.
    A batch whose reply was withheld in that outage fails with an unknown outcome, and the producer continues. It stops
    after a longer outage, after any other error, and if resending could duplicate or reorder messages.

    With `wait_for="delivered"`, a batch that any subscriber failed to handle fails with `DeliveryFailedError`. Retrying
    it sends it to all subscribers again. A grain must not use such a producer for a topic that it subscribes to,
    because it would wait for its own turn.
    """

    def __init__(
        self, system: ActorSystem, publisher: Publisher, topic: str, config: BatchingProducerConfig | None
    ) -> None:
        self.topic = check_topic(topic)
        self.config = publisher.within_limits(config or BatchingProducerConfig())
        self.id = system.draw_ulid()
        """Prefix of its idempotency keys."""
        self._system = system
        self._publisher = publisher
        self._timeout_s = self.config.publish_timeout_s or (
            publisher.delivery_timeout_s if self.config.wait_for == "delivered" else publisher.accept_timeout_s
        )
        self._loop = asyncio.get_running_loop()
        self._queue = ProducerQueue(self.topic, self.config, system.summary)
        self._cluster = publisher._runtime.cluster
        self._batches = 0
        # A close waits for one attempt, and then for the topic to move to another member.
        self._life = ProducerLifecycle(self._loop, stall_s=self._timeout_s + publisher.accept_timeout_s)
        self._lingers = self.config.linger_s > 0
        self._publishing: dict[ProducerBatch, None] = {}
        """Batches that are being published, as an ordered set."""
        self._in_flight: dict[asyncio.Task[None], ProducerBatch] = {}
        self._sender: asyncio.Task[None] | None = None
        """None while the queue is empty, so a producer that is never closed leaves no task behind."""
        self._context = copy_context()
        """The context of the sender task. A batch has messages of many callers, so it belongs to no caller's turn."""
        self._context.run(OPEN_TRANSACTION.set, None)  # the producer may outlive the transaction that creates it

    # --- public API -----------------------------------------------------------------------------------------

    def produce(self, message: object) -> asyncio.Future[int]:
        """Queue a message. The future resolves to its sequence number when its batch is published.

        Cancel the future to drop a message that is queued or waits for a retry. Raises ProducerQueueFullError if the
        queue is full, and ProducerStoppedError after the producer has stopped. A message that is not serializable fails
        only its own future. Every failed message is also logged.
        """
        self._check_can_accept()
        produced = self._new_entry(message if type(message) in SCALAR_TYPES else self._snapshot(message))
        if not produced.done():
            self._put(produced)
        return produced

    def _check_caller(self) -> None:
        """Refuse a message that a rollback would not undo, or that a retry would repeat."""
        check_direct_effect("publish directly")
        check_may_publish("use a batching producer")
        remedy = f"Use `publish` with `{PASS_KEY}`"
        check_not_repeated("use a batching producer", remedy, self._publisher.grain_context)
        count_direct_effect()  # a task of a block that has ended may still run during its turn

    def _put(self, produced: Produced) -> None:
        """Queue a message, and start a sender unless one runs."""
        if OPEN_TRANSACTION.get() is not None or self._cluster._has_keyed_calls:
            self._check_caller()
        self._queue.put(produced)
        if (cell := self._publisher.grain_context) is not None:
            record_effect(responsible_turns(cell))
        if self._sender is None or self._sender.done():
            name = f"dbgrains producer {self.topic}"
            context = self._context.copy()
            self._sender = new_task(self._send(), name=name, context=context, loop=self._loop)
            self._sender.add_done_callback(self._sender_ended)

    def _check_can_accept(self) -> None:
        """Raise if the producer cannot accept a message now."""
        if not self._system.home._is_owned() and asyncio._get_running_loop() is not self._loop:
            raise WrongLoopError(
                f"the producer for {self.topic!r} was called outside of its event loop; nothing was queued. From "
                "other threads use asyncio.run_coroutine_threadsafe(producer.produce_wait(message), loop)"
            )
        if self._life.phase is not RUNNING:
            raise self._stopped_error()
        self._queue.check_capacity()

    def produce_wait(self, message: object) -> Coroutine[Any, Any, asyncio.Future[int]]:
        """Like `produce`, but wait while the queue is full. Callers are served in order."""
        return self._produce_wait(self._snapshot(message))

    async def _produce_wait(self, message: object) -> asyncio.Future[int]:
        """Queue a message, waiting for space if necessary. Returns the future of its publish.

        A message that is not serializable is not queued, and its future has already failed.
        """
        try:
            self._check_can_accept()
        except ProducerQueueFullError:
            is_full = True
        else:
            is_full = False
        produced = self._new_entry(message)
        if produced.done():
            return produced
        if is_full:
            self._check_caller()
            # Record a side effect of the calling grain's method, which is then no longer safe to retry if it fails.
            with Operation(responsible_turns(self._publisher.grain_context)):
                await self._queue.put_when_free(produced)
        else:
            self._put(produced)
        return produced

    def _snapshot(self, message: object) -> object:
        return self._publisher._as_decoded(message) if self.config.on_error is None else self._publisher.taken(message)

    def _new_entry(self, message: object) -> Produced:
        """The queue entry of a message. It has already failed if the message is not serializable."""
        produced = Produced(loop=self._loop)
        produced.queue = self._queue
        produced.message = message if type(message) in SCALAR_TYPES else object_of(message)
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
        """True if the producer is closing or has stopped, and accepts no more messages."""
        return self._life.phase is not RUNNING

    async def publish_waiting(self, timeout: float) -> int:
        """Wait up to `timeout` seconds until all messages are published. Returns the number that are not.

        From now on, batches do not linger.
        """
        self._lingers = False
        until = self._loop.time() + timeout
        while self._running_tasks() and self._life.phase is not STOPPED and self._loop.time() < until:
            await asyncio.sleep(POLL_S)
        return self.unpublished_count

    async def aclose(self, timeout: float | timedelta | None = None) -> None:
        """Publish the queued messages within `timeout`; the rest fails. None: use `close_timeout_s`.

        A batch in backoff is retried immediately; if that fails, `on_error` decides as usual. Cancelling this call
        acts as a timeout. Closing is idempotent. If `on_error` awaits this directly, the producer stops immediately.
        """
        if asyncio.current_task() in self._running_tasks():  # it would wait for itself
            self._stop(None)
            return
        self._life.close(self.config.close_timeout_s if timeout is None else in_seconds(timeout))
        self._queue.fail_waiting(self._stopped_error())
        try:
            while tasks := self._running_tasks():  # the sender may start more batches during a wait
                deadline = self._life.deadline
                _, unfinished = await asyncio.wait(tasks, timeout=deadline - self._loop.time())
                is_postponed = self._life.deadline > deadline  # progress does that, unless `timeout` was given
                if unfinished and not is_postponed:
                    break
        finally:
            self._stop(None)
            tasks = self._running_tasks()
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)

    def _running_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._sender, *self._in_flight) if task is not None and not task.done()]

    async def __aenter__(self) -> BatchingProducer:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # --- sending ------------------------------------------------------------------------------------------

    async def _send(self) -> None:
        """Publish batches until the queue is empty."""
        config, queue = self.config, self._queue
        await asyncio.sleep(0)  # collect this iteration's messages, even with eager tasks
        while queue.messages:
            while len(self._in_flight) >= config.max_in_flight:
                await asyncio.wait(self._in_flight, return_when=asyncio.FIRST_COMPLETED)
            if self._lingers and self._life.phase is RUNNING and not queue.has_full_batch:
                await self._linger()
            await self._publisher.turn()
            if self._in_flight and any(flight.outage for flight in self._in_flight.values()):
                await asyncio.wait(self._in_flight)  # a new batch must not overtake one that is resent
                continue
            items = queue.take_batch()
            if not items:
                continue
            batch = ProducerBatch(items, self._new_key, self._loop.time())
            if config.max_in_flight == 1:
                await self._publish(batch)
                continue
            task = new_task(self._publish(batch), name=f"dbgrains batch {batch.key}", loop=self._loop)
            self._in_flight[task] = batch
            task.add_done_callback(self._batch_ended)

    async def _linger(self) -> None:
        """Wait for a full batch, for at most `linger_s`."""
        until = self._loop.time() + self.config.linger_s
        while self._lingers and not self._queue.has_full_batch and self._life.phase is RUNNING:
            left_s = until - self._loop.time()
            await asyncio.sleep(min(left_s, LINGER_POLL_S))
            if left_s <= LINGER_POLL_S:  # a rounded remainder may not advance the clock
                return

    async def _publish(self, batch: ProducerBatch) -> None:
        """Publish one batch. There are three kinds of retry.

        Backpressure is retried without asking the error handler, until the batch's deadline. Any other error goes to
        the handler, and a retry that it requests gets a new deadline. Without a handler, an outage is retried until its
        own deadline.
        """
        retries = 0
        # After a timeout, attempts only ask for the earlier result. The key may have expired, so publishing again could
        # duplicate the batch, and only the handler may decide that.
        only_asks = False
        default_s = DELIVERED_TIMEOUT_S if self.config.wait_for == "delivered" else FULL_TIMEOUT_S
        total_s = self.config.publish_timeout_s or default_s
        until = self._loop.time() + total_s
        # Backpressure extends a close only until its first deadline: a handler may retry forever, and a close must end.
        holds_close_until = inf
        self._publishing[batch] = None
        try:
            while batch.items and self._life.phase is not STOPPED:
                sent_at = self._loop.time()
                left_s = until - sent_at
                # No time may be left if the process was paused during a backoff. The attempt then gets a full timeout.
                timeout_s = left_s if 0 < left_s < self._timeout_s else self._timeout_s
                if batch.outage is not None and self._may_be_outage(batch.last_error):
                    timeout_s = min(timeout_s, max(ATTEMPT_MIN_S, batch.outage.ends_at - sent_at))
                try:
                    result = await self._publish_once(batch, timeout_s, only_asks=only_asks)
                except Exception as error:  # noqa: BLE001 - the handler decides on every error
                    batch.not_published(error)
                    if batch.outcome is Outcome.MAY_HAVE_RUN:
                        self._mark_earlier_as_overtaken(batch)
                    pause_s = self._backpressure_s(error, until)
                    if pause_s is not None:
                        only_asks = only_asks or not isinstance(error, TopicOverloadedError)
                        holds_close_until = min(holds_close_until, until)
                        if self._loop.time() < holds_close_until:
                            self._life.record_progress()
                        await asyncio.sleep(pause_s)
                    elif await self._wait_to_resend(batch, error, sent_at):
                        until = self._loop.time() + total_s
                    elif self.config.on_error is None and is_reply_withheld(error):
                        log.warning("batch has an unknown outcome", topic=self.topic, messages=len(batch.items))
                        batch.fail(error)
                        return
                    else:
                        pause_s = await self._retry_delay_s(self._final_error(batch, error), retries, batch)
                        if pause_s is None:
                            return
                        retries += 1
                        only_asks = False
                        await self._life.sleep(pause_s)
                        until = self._loop.time() + total_s
                    batch.remove_cancelled()
                else:
                    batch.published(result)
                    self._mark_earlier_as_overtaken(batch)
                    self._life.record_progress()
                    return
        except BaseException:
            batch.fail(self._stopped_error(batch))
            raise
        finally:
            del self._publishing[batch]
        batch.fail(self._stopped_error(batch))

    async def _publish_once(self, batch: ProducerBatch, timeout_s: float, *, only_asks: bool) -> PublishResult:
        """Make one attempt. `only_asks`: fetch the result of an earlier attempt, and publish nothing."""
        publisher = self._publisher
        items = batch.items
        content = publisher.content(
            self.topic,
            [item.message for item in items],
            [item.payload for item in items if item.payload is not None],
        )
        if publisher.propagation is not None:
            content = content.with_contexts([item.context for item in items])
        search_s = None
        if batch.outage is not None and batch.outcome is Outcome.MAY_HAVE_RUN:  # resending must not duplicate it
            age_at_deadline_s = self._loop.time() + timeout_s - batch.created_at
            if is_key_retained(age_s=age_at_deadline_s + TRAVEL_TIME_MAX_S, keep_s=publisher._keep_s(self.topic)):
                search_s = age_at_deadline_s
            else:
                only_asks = True
        batch.sent()
        result = await publisher.send(
            self.topic,
            content,
            (),
            "delivered" if self.config.wait_for == "delivered" else "accepted",
            timeout_s,
            batch.key,
            only_asks=only_asks,
            search_s=search_s,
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

    def _new_key(self) -> str:
        self._batches += 1
        return f"{self.id}.{self._batches}"

    def _backpressure_s(self, error: Exception, until: float) -> float | None:
        """Backoff for a topic that applies backpressure. None for other errors, and after the timeout."""
        if self._life.phase is STOPPED:
            return None
        # The next attempt needs time for its response.
        left_s = until - self._loop.time()
        if isinstance(error, TopicOverloadedError) and left_s > 2 * error.retry_after_s:
            return error.retry_after_s
        # The next attempt has the same key, so it waits for the same deliveries. It also shows if the topic is down.
        has_timed_out = isinstance(error, RequestTimeoutError) and error.outcome is Outcome.MAY_HAVE_RUN
        return 0.0 if self.config.wait_for == "delivered" and has_timed_out and left_s > RESPONSE_S else None

    def _may_be_outage(self, error: Exception | None) -> bool:
        return error is not None and may_be_outage(error, waits_for_delivery=self.config.wait_for == "delivered")

    async def _wait_to_resend(self, batch: ProducerBatch, error: Exception, sent_at: float) -> bool:
        """Back off after an attempt has failed in an outage. Returns False if the batch must not be resent.

        If several batches have failed, the oldest goes first, once the attempts of the others have ended.
        """
        if self.config.on_error is not None or not self._may_be_outage(error):
            return False
        now, life = self._loop.time, self._life
        if batch.outage is None:
            limit_s = self._publisher.accept_timeout_s
            batch.outage = Outage.starting_with(error, sent_at=sent_at, now=now(), limit_s=limit_s)
        while life.phase is not STOPPED and not batch.is_overtaken:
            random = self._system.random.random()
            if (delay_s := batch.outage.next_backoff_s(now=now(), closes_at=life.deadline, random=random)) is None:
                break
            await life.sleep(delay_s)
            is_oldest = next(iter(self._publishing)) is batch
            if is_oldest and not any(other.is_in_flight for other in self._publishing):
                return not batch.is_overtaken
        return False

    def _mark_earlier_as_overtaken(self, batch: ProducerBatch) -> None:
        for earlier in self._publishing:
            if earlier is batch:
                break
            earlier.is_overtaken = True

    def _final_error(self, batch: ProducerBatch, last_error: Exception) -> Exception:
        """The error of a batch that is not resent again. The first error of an outage names its cause, whereas the last
        attempt may only have timed out, or not have found the key."""
        is_key_missing = type(last_error) is RequestError and last_error.outcome is Outcome.MAY_HAVE_RUN
        if batch.outage is not None and (is_key_missing or self._may_be_outage(last_error)):
            return batch.outage.first_error
        return last_error

    async def _retry_delay_s(self, error: Exception, retries: int, batch: ProducerBatch) -> float | None:
        """Return the delay before a failed batch is retried, or fail its messages and return None.

        `decision` is what the application's `on_error` wants. `step` is what happens: there is no retry if all messages
        were cancelled, or if the producer closes before the delay ends.
        """
        decision = await self._decide(error, retries, batch.items)
        step = after_error(decision, left=len(batch.items), left_s=self._life.deadline - self._loop.time())
        if isinstance(step, RetryBatch):
            return step.after_s
        # If a retry was wanted, report that the producer has closed, because `error` was not meant to be final.
        batch.fail(self._stopped_error(batch) if decision.action is BatchAction.RETRY else error)
        if step.stops:
            log.warning("producer stopped", topic=self.topic, error=str(error), failed=len(batch.items))
            self._stop(error)
        return None

    async def _decide(self, error: Exception, retries: int, items: list[Produced]) -> PublishingErrorDecision:
        """Ask the application's `on_error` what to do with a failed batch. Without a valid decision, the producer
        stops."""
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
            log.error(
                "on_error returned no decision, the producer stops", topic=self.topic, answer=described_type(decision)
            )
            return PublishingErrorDecision.FAIL_BATCH_AND_STOP
        return decision

    # --- stopping -------------------------------------------------------------------------------------------

    def _stop(self, error: BaseException | None) -> None:
        """Stop sending, and fail the queued messages."""
        self._life.stop(error)
        self._queue.fail(self._stopped_error())

    def _stopped_error(self, batch: ProducerBatch | None = None) -> ProducerStoppedError:
        """The error for messages that will not be published. `batch` is their batch, if they have one."""
        why = "was closed" if self._life.error is None else f"has stopped after an error: {self._life.error}"
        outcome = Outcome.NOT_STARTED
        if batch is not None:
            outcome = batch.outcome
            if self._life.error is None and batch.last_error is not None:
                why += f" before the batch was published; the last attempt failed: {batch.last_error}"
        stopped = ProducerStoppedError(f"the producer for {self.topic!r} {why}", outcome=outcome)
        stopped.__cause__ = self._life.error
        return stopped

    def _batch_ended(self, task: asyncio.Task[None]) -> None:
        batch = self._in_flight.pop(task)
        if task.cancelled():  # possibly before it started
            batch.fail(self._stopped_error(batch))
        elif (error := task.exception()) is not None:
            log.error("batch failed", topic=self.topic, **failure_fields(error))

    def _sender_ended(self, task: asyncio.Task[None]) -> None:
        if self._sender is task:
            self._sender = None
        error = asyncio.CancelledError("its task was cancelled") if task.cancelled() else task.exception()
        if error is not None and self._life.phase is not STOPPED:
            log.error("producer failed", topic=self.topic, **failure_fields(error))
            self._stop(error)

    def __repr__(self) -> str:
        return f"BatchingProducer({self.topic!r}, {self._life.phase.value}, waiting={self.waiting_count})"


def check_producer_config(config: object) -> BatchingProducerConfig | None:
    if config is None or isinstance(config, BatchingProducerConfig):
        return config
    raise ConfigError(f"batching_producer: got {config!r:.80}; expected a BatchingProducerConfig")
