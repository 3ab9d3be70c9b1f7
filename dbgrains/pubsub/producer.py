"""BatchingProducer: a stream of messages to one topic, published in batches.

    produce      takes a message into a bounded queue and returns what resolves when its batch was published
    the sender   a task while messages wait: gathers them into batches and publishes these, `max_in_flight` at a time
    a slow topic is waited for, also by a producer that closes: one that is full, or still delivers the batch
    an error     is shown to the error handler, which decides (see `rules`)
    close        sends what waits, for as long as the topic takes batches; what is left fails

Every message that was taken ends in exactly one way: published, failed, or cancelled by the caller. Each batch
has a key, and the topic's activation takes each key once: publishing it again after a lost answer does not
duplicate it.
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

from dbgrains.actor.failure_text import failure_fields, repr_of
from dbgrains.actor.message_copy import FIXED
from dbgrains.actor.task_set import ends_task, new_task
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
from dbgrains.grains.atomic_step import ATOMIC_STEP
from dbgrains.grains.effects import Operation, note_effect
from dbgrains.grains.turns import responsible_turns
from dbgrains.logger import get_logger
from dbgrains.pubsub.messages import size_of_headers
from dbgrains.pubsub.publisher import MESSAGE_OVERHEAD_BYTES, object_of
from dbgrains.pubsub.rules import PublishingErrorDecision, RetryBatch, after_error, batch_length
from dbgrains.sansio.identity import check_topic

if TYPE_CHECKING:
    from dbgrains.actor.log_summary import LogSummary
    from dbgrains.actor.process import Headers
    from dbgrains.actor.system import ActorSystem
    from dbgrains.pubsub.messages import Payload, PublishResult
    from dbgrains.pubsub.publisher import Publisher


class ProducerBatch:
    """A batch that a producer publishes, until each of its messages has ended.

    Publishing may take several attempts. Messages that were withdrawn meanwhile are left out of the next one. When an
    answer gets lost, the topic repeats it to the next attempt, and the answer is about the messages of the first one.
    Each attempt holds a part of the one before, so the number of messages tells which attempt an answer belongs to.

    `draw_key` makes keys; a topic takes each key once.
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
        """An attempt begins."""
        self._attempts[len(self.items)] = self.items
        self._is_under_way = True

    def published(self, result: PublishResult) -> None:
        """Resolve the messages to their numbers."""
        for number, item in enumerate(self._attempts[result.accepted], result.sequence):
            if not item.done():
                item.set_result(number)

    def not_published(self, error: Exception) -> None:
        """Note that an attempt ended with an error."""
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
        """Leave out messages that were cancelled."""
        self.items = [item for item in self.items if not item.done()]

    @property
    def outcome(self) -> Outcome:
        """Outcome of the batch as far as it is known before its end."""
        return Outcome.MAY_HAVE_RUN if self._is_under_way or self._unsure is not None else Outcome.NOT_STARTED

    def fail(self, error: Exception) -> None:
        """End what is left with an error; with an earlier one, where that leaves open what this one denies."""
        if self._unsure is not None and isinstance(error, DbgrainsError) and error.outcome is Outcome.NOT_STARTED:
            last, error = error, self._unsure.again()
            error.add_note(f"It was published again, and that did not start: {last}")
        for item in self.items:
            item.publish_failed(error)

    def __repr__(self) -> str:
        return f"ProducerBatch({self.key}, {len(self.items)} messages)"


LINE_MAX: Final = 1_000_000
"""Callers that may wait for room; more are refused. `asyncio.gather` over 50,000 messages is an ordinary program."""

LINE_BYTES_MAX: Final = 2 * 1024**3


class Produced(asyncio.Future[int]):
    """One message, and the future of its number in the topic: a single object, because one is made per message."""

    __slots__ = ("context", "message", "payload", "queue")

    queue: ProducerQueue
    context: Headers | None
    """Context of the code which gave the message: the producer publishes it from a task of its own."""
    message: Any
    payload: Payload | None
    """None in a process that is alone."""

    @property
    def size_bytes(self) -> int:
        """Bytes of the message in a batch; 0 in a process that is alone."""
        if self.payload is None:
            return 0
        size = len(self.payload[1]) + MESSAGE_OVERHEAD_BYTES
        return size if self.context is None else size + size_of_headers(self.context)

    def cancel(self, msg: Any | None = None) -> bool:
        """Withdraw the message. Its queue may have room then."""
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self.queue.has_cancelled = True
        return is_cancelled

    def publish_failed(self, error: BaseException) -> None:
        """End the future with an error, and count it in the log: few callers await each future."""
        if not self.done():
            self.set_exception(error)
            self.exception()  # or asyncio would log each one by itself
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
        """Messages of callers that wait for room, each with the future that its caller awaits."""
        self._line_bytes = 0

    def put(self, produced: Produced) -> None:
        """Take a message, after `check_room`."""
        if produced.payload is not None:
            self._bytes += produced.size_bytes
        self.messages.append(produced)

    async def put_in_line(self, produced: Produced) -> None:
        """Take a message when there is room, after `check_room` found none. Raises what `fail_waiting` was given."""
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
        """The next batch, without what was cancelled meanwhile."""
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
        """Fail what waits: nothing is sent any more."""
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
        """Take no more messages: callers that wait for room get the error."""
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
        """Make room by removing messages that were cancelled."""
        self.has_cancelled = False
        self.messages[:] = [produced for produced in self.messages if not produced.done()]
        self._bytes = sum(produced.size_bytes for produced in self.messages)

    def __repr__(self) -> str:
        return f"ProducerQueue({len(self.messages)} messages, {self._bytes} bytes, {len(self._line)} in line)"


POLL_S: Final = 0.005
"""Interval at which a producer looks whether it has published everything, when its process leaves."""

LINGER_POLL_S: Final = 0.001
"""Interval at which a producer that lingers looks whether its batch is full."""

FULL_TIMEOUT_S: Final = 300.0
"""Time that a batch waits for a topic that is full, unless the configuration says otherwise. Room for 1,000 messages
takes so long with a subscriber that needs 0.3 s for each."""

DELIVERED_TIMEOUT_S: Final = 3600.0
"""Time that a batch waits for room and for its deliveries together, unless the configuration says otherwise. So long
take 1,000 messages with a subscriber that needs 3.6 s for each."""

ANSWER_S: Final = 1.0
"""Time that must be left to ask once more for the deliveries of a batch."""

log = get_logger(__name__)


class BatchingProducer:
    """Made by `cluster.batching_producer(topic)`. Use it with `async with`, or `await aclose()` in the end."""

    def __init__(
        self, system: ActorSystem, publisher: Publisher, topic: str, config: BatchingProducerConfig | None
    ) -> None:
        self.topic = check_topic(topic)
        self.config = publisher.within_limits(config or BatchingProducerConfig())
        self.id = system.draw_ulid()
        """Names its batches towards the topic."""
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
        """Deadline of a close without a timeout. Each progress moves it on."""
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
        """Take a message. The future resolves to its number in the topic when its batch was published.

        Cancel the future to withdraw the message: one that waits here, also for a retry, is then not published.
        Raises ProducerQueueFullError when too many wait, ProducerStoppedError after the end. A message that
        cannot travel fails alone, by its future. Each message that fails is counted in the log, too.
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
            note_effect(responsible_turns(context))
        if self._sender is None or self._sender.done():
            name, context = f"dbgrains producer {self.topic}", self._context.copy()
            self._sender = new_task(self._send(), name=name, context=context, loop=self._loop)
            self._sender.add_done_callback(self._sender_ended)

    def _check_room(self) -> None:
        """Raise what keeps the producer from taking a message now."""
        if not self._system.home._is_owned() and asyncio._get_running_loop() is not self._loop:
            raise WrongLoopError(
                f"the producer for {self.topic!r} was called outside of its event loop; nothing was taken. From other "
                "threads use asyncio.run_coroutine_threadsafe(producer.produce_wait(message), loop)"
            )
        if self._ends.is_set():
            raise self._ended()
        self._queue.check_room()

    def produce_wait(self, message: object) -> Coroutine[Any, Any, asyncio.Future[int]]:
        """Take a message as `produce` does, but wait for room while the queue is full, in the order of the callers."""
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
        """The message as it is queued; it has failed already if it cannot travel."""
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
        """Wait until nothing waits, at most `timeout` seconds. Returns the number of messages that are left.

        No batch waits for further messages from now on.
        """
        self._lingers = False
        until = self._loop.time() + timeout
        while self._running_tasks() and not self._stops.is_set() and self._loop.time() < until:
            await asyncio.sleep(POLL_S)
        return self.unpublished_count

    async def aclose(self, timeout: float | None = None) -> None:
        """Publish what waits, within `timeout` seconds; what is left then fails. None: as `close_timeout_s` says.

        A batch that waits to be published again is tried at once; if that fails, `on_error` is asked as before. When
        this is cancelled the time is over. Closing twice is once. If `on_error` awaits this, without a task in
        between, the producer stops at once.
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
                if not pending:  # the sender may have started more batches meanwhile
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
        """Give a close more time: the topic has taken a batch, or holds it back as it should."""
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
        """Publish one batch, as often as the error handler wants."""
        retries = 0
        only_asks = False  # the topic may have forgotten the key, so only the handler may have it published again
        until = self._loop.time() + self._slow_timeout_s
        holds_close_until = inf  # a handler may retry for ever, and a close must end
        self._publishing.add(batch)
        try:
            while batch.items and not self._stops.is_set():
                left_s = until - self._loop.time()
                # None is left if the process has stood still in a pause.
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
        """Time to wait for a topic that is behind. None: that is not the matter, or it has lasted for too long."""
        if self._stops.is_set():
            return None
        # The next attempt needs some time for its answer.
        left_s = until - self._loop.time()
        if isinstance(error, TopicOverloadedError) and left_s > 2 * error.retry_after_s:
            return error.retry_after_s
        # The next attempt has the same key, so it waits for the same deliveries. It also shows if the topic is away.
        is_unanswered = isinstance(error, RequestTimeoutError) and error.outcome is Outcome.MAY_HAVE_RUN
        return 0.0 if self._waits_for_deliveries and is_unanswered and left_s > ANSWER_S else None

    async def _pause(self, pause_s: float) -> None:
        """Wait so long, or until the producer begins to close, or stops."""
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await (self._stops if self._ends.is_set() else self._ends).wait()

    async def _after(self, error: Exception, retries: int, batch: ProducerBatch) -> float | None:
        """Seconds to wait before the batch is published again after an error; None when it is not."""
        decision = await self._decide(error, retries, batch.items)
        step = after_error(decision, left=len(batch.items), left_s=self._gives_up_at - self._loop.time())
        if isinstance(step, RetryBatch):
            return step.after_s
        # What was to be published again has not failed for good: the producer closes before.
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
        except BaseException as failure:  # a handler is foreign code, and may await a task that was cancelled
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
        """Send nothing more: what waits fails."""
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
