"""The batching producer: ordering, retries, backpressure, cancellation and closing."""

import asyncio
import gc
import random
from collections.abc import AsyncIterator
from time import thread_time
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, Topics
from dbgrains.actor.system import ActorSystem
from dbgrains.config import BatchingProducerConfig, TopicsConfig
from dbgrains.config.topics import PublishingErrorDecision, PubSubBatch
from dbgrains.errors import (
    ConfigError,
    ConnectionLostError,
    DeliveryFailedError,
    MessageTooLargeError,
    Outcome,
    ProducerQueueFullError,
    ProducerStoppedError,
    PublishResult,
    RequestError,
    RequestTimeoutError,
    StorageUnavailableError,
    TopicOverloadedError,
    UnknownMessageTypeError,
    UnreachableError,
    WrongLoopError,
)
from dbgrains.pubsub.messages import Content
from dbgrains.pubsub.publishing import producer_queue, publisher
from dbgrains.pubsub.publishing.producer import BatchingProducer
from dbgrains.pubsub.publishing.publisher import Publisher
from dbgrains.serialization.message_copy import copied
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import Chat, Collector, SlowCollector, ThrowingCollector, Unknown, alone, several
from tests.support.waiting import until

D = PublishingErrorDecision


class Publishing:
    """Stands between a producer and its topic: keeps what it sees, and fails as told. Here it is the topic, too."""

    accept_timeout_s = delivery_timeout_s = 5.0
    propagation = None
    grain_context = None
    _runtime = SimpleNamespace(cluster=SimpleNamespace(_has_keyed_calls=False))

    def __init__(self) -> None:
        self.attempts: list[list[Any]] = []
        self.keys: list[str] = []
        self.errors: list[Exception] = []
        self.fails_always: Exception | None = None
        self.lost_answers: list[Exception] = []
        """What comes back instead of answers, when the messages have been taken."""
        self.hold: asyncio.Event | None = None
        self.at_once = 0
        self.at_once_max = 0
        self._taken: dict[str, PublishResult] = {}
        self._messages: list[Any] = []

    def _keep_s(self, topic: str) -> None:
        """The topic is not persistent."""

    def within_limits(self, config: BatchingProducerConfig) -> BatchingProducerConfig:
        return config

    async def turn(self) -> None:
        """There is always time."""

    def taken(self, message: object) -> object:
        return copied(message)

    _as_decoded = taken

    def copy_of(self, message: object, payload: None) -> object:
        return copied(message)

    def encoded(self, message: object) -> None:
        return None

    def content(self, topic: str, messages: list[Any], payloads: list[Any]) -> Content:
        return Content(messages, None)

    async def send(
        self, topic: str, content: Content, refused: Any, wait_for: str, timeout: float, key: str, **options: Any
    ) -> PublishResult:
        self.attempts.append(list(content.messages(None)))
        self.keys.append(key)
        self.at_once += 1
        self.at_once_max = max(self.at_once_max, self.at_once)
        try:
            if self.hold is not None:
                try:
                    async with asyncio.timeout(timeout):
                        await self.hold.wait()
                except TimeoutError:
                    raise RequestTimeoutError("no answer in time") from None
            else:
                await asyncio.sleep(0)
        finally:
            self.at_once -= 1
        if self.fails_always is not None:
            raise self.fails_always
        if self.errors:
            raise self.errors.pop(0)
        result = await self.take(topic, content, key)
        if self.lost_answers:
            raise self.lost_answers.pop(0)
        return result

    async def take(self, topic: str, content: Content, key: str) -> PublishResult:
        """Each key once."""
        if key not in self._taken:
            self._taken[key] = PublishResult(topic, 1, len(self._messages) + 1, len(content), 0)
            self._messages.extend(content.messages(None))
        return self._taken[key]

    @property
    def messages(self) -> list[Any]:
        """Everything that was taken, in order."""
        return self._messages


class PublishingToTopic(Publishing):
    """In front of a real topic."""

    def __init__(self, publisher: Publisher, subscriber: Collector) -> None:
        super().__init__()
        self._publisher = publisher
        self._messages = subscriber.messages

    async def take(self, topic: str, content: Content, key: str) -> PublishResult:
        return await self._publisher.send(topic, content, (), "delivered", None, key)


@pytest.fixture(params=["stub", "topic"])
async def publishing(request: pytest.FixtureRequest) -> AsyncIterator[Publishing]:
    """Publishing to the topic `news`, parametrized over a stub and a real topic."""
    if request.param == "stub":
        yield Publishing()
        return
    async with alone() as cluster:
        subscriber = Collector()
        await cluster.subscribe("news", subscriber)
        yield PublishingToTopic(cluster.publisher(), subscriber)


def producer_to(publishing: Publishing, **settings: Any) -> BatchingProducer:
    """Return a producer that publishes through `publishing`."""
    config = BatchingProducerConfig(**{"close_timeout_s": 5.0, **settings})
    return BatchingProducer(ActorSystem(), publishing, "news", config)  # type: ignore[arg-type]


def deciding(*decisions: PublishingErrorDecision, seen: list[tuple[int, Exception, PubSubBatch]] | None = None) -> Any:
    """Return an error handler that makes these decisions in order, and then repeats the last one forever."""

    async def decide(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        if seen is not None:
            seen.append((retries, error, batch))
        return decisions[min(retries, len(decisions) - 1)]

    return decide


@pytest.mark.gate
async def test_produced_messages_arrive_in_order():
    async with alone() as cluster:
        collector = Collector()
        await cluster.subscribe("news", collector)

        async with cluster.batching_producer("news", BatchingProducerConfig(batch_size=300)) as producer:
            futures = [producer.produce(number) for number in range(10_000)]
            numbers = await asyncio.gather(*futures)

        await until(lambda: collector.count == 10_000)
        assert collector.messages == list(range(10_000))
        assert numbers == list(range(1, 10_001))


async def test_stop_on_error_fails_everything(publishing: Publishing):
    publishing.fails_always = ValueError("no")
    producer = producer_to(publishing, batch_size=2)
    futures = [producer.produce(number) for number in range(5)]

    done = await asyncio.gather(*futures, return_exceptions=True)

    assert [type(error) for error in done] == [ValueError] * 2 + [ProducerStoppedError] * 3
    assert isinstance(done[-1].__cause__, ValueError)  # type: ignore[union-attr]
    with pytest.raises(ProducerStoppedError, match="after an error: no") as stopped:
        producer.produce(6)
    assert isinstance(stopped.value.__cause__, ValueError)
    assert producer.is_stopped
    await producer.aclose()


async def test_failed_batch_fails_its_messages(publishing: Publishing):
    publishing.errors = [RequestError("broken")]
    async with producer_to(publishing) as producer:
        with pytest.raises(RequestError, match="broken"):
            await producer.produce(1)


async def test_full_queue_rejects_with_size(publishing: Publishing):
    publishing.hold = asyncio.Event()
    async with producer_to(publishing, batch_size=1, queue_count_max=3) as producer:
        first = producer.produce(0)
        await until(lambda: publishing.attempts == [[0]])
        waiting = [producer.produce(number) for number in (1, 2, 3)]

        with pytest.raises(ProducerQueueFullError, match="3 messages"):
            producer.produce(4)

        waiting[0].cancel()
        assert producer.produce(4) is not None
        publishing.hold.set()
        await first
    assert publishing.messages == [0, 2, 3, 4]


async def test_other_threads_are_rejected(publishing: Publishing):
    async with producer_to(publishing) as producer:
        with pytest.raises(WrongLoopError, match="run_coroutine_threadsafe"):
            await asyncio.to_thread(producer.produce, 1)
        await producer.produce(2)

    assert publishing.messages == [2]


async def test_cancelled_message_is_not_published(publishing: Publishing):
    async with producer_to(publishing) as producer:
        first, second, third = (producer.produce(number) for number in (1, 2, 3))
        second.cancel()
        await asyncio.gather(first, third)

    assert publishing.messages == [1, 3]


async def test_retry_omits_cancelled_message(publishing: Publishing):
    publishing.errors = [ValueError("once")]
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    retry = deciding(D.retry_batch_after(0.05), seen=seen)
    async with producer_to(publishing, on_error=retry) as producer:
        first, second = producer.produce(1), producer.produce(2)
        await until(lambda: seen)
        first.cancel()
        await second

    assert publishing.attempts == [[1, 2], [2]]
    assert publishing.messages == [2]


async def test_error_handler_may_be_sync(publishing: Publishing):
    publishing.errors = [ValueError("once")]

    def decide(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        return D.RETRY_BATCH_IMMEDIATELY

    async with producer_to(publishing, on_error=decide) as producer:
        await producer.produce(1)

    assert publishing.attempts == [[1], [1]]


async def test_error_handler_can_close_producer(publishing: Publishing):
    publishing.fails_always = ValueError("always")
    closed = asyncio.Event()

    async def close(retries, error, batch):
        await producer.aclose(60)
        closed.set()
        return D.RETRY_BATCH_IMMEDIATELY

    producer = producer_to(publishing, on_error=close)
    produced = producer.produce(1)

    with pytest.raises(ProducerStoppedError):
        await asyncio.wait_for(produced, 5)
    assert closed.is_set()
    assert publishing.attempts == [[1]]


async def test_error_handler_gets_copies(publishing: Publishing):
    publishing.errors = [ValueError("once")]

    def change(retries, error, batch):
        batch.messages[0].append("failed")
        return D.RETRY_BATCH_IMMEDIATELY

    async with producer_to(publishing, on_error=change) as producer:
        await producer.produce(["tea"])

    assert publishing.messages == [["tea"]]


async def test_cancelled_batch_is_not_retried(publishing: Publishing):
    publishing.fails_always = ValueError("always")
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    async with producer_to(publishing, on_error=deciding(D.retry_batch_after(0.01), seen=seen)) as producer:
        future = producer.produce(1)
        await until(lambda: seen)
        future.cancel()
        publishing.fails_always = None

        assert await producer.produce(2) == 1
    assert publishing.messages == [2]


async def test_retries_reuse_key_and_deliver_once(publishing: Publishing):
    publishing.errors = [ValueError(str(number)) for number in range(3)]
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    retry = deciding(D.RETRY_BATCH_IMMEDIATELY, seen=seen)
    async with producer_to(publishing, on_error=retry) as producer:
        await asyncio.gather(producer.produce("a"), producer.produce("b"))

    assert [retries for retries, _, _ in seen] == [0, 1, 2]
    assert [str(error) for _, error, _ in seen] == ["0", "1", "2"]
    assert all(batch.topic == "news" and list(batch.messages) == ["a", "b"] for _, _, batch in seen)
    assert publishing.messages == ["a", "b"]
    assert len(publishing.attempts) == 4
    assert len(set(publishing.keys)) == 1


async def test_failed_batch_can_be_skipped(publishing: Publishing):
    publishing.errors = [ValueError("bad batch")]
    skip = deciding(D.FAIL_BATCH_AND_CONTINUE)
    async with producer_to(publishing, batch_size=2, on_error=skip) as producer:
        futures = [producer.produce(number) for number in range(4)]
        done = await asyncio.gather(*futures, return_exceptions=True)

    assert [type(one) for one in done] == [ValueError, ValueError, int, int]
    assert publishing.messages == [2, 3]


@pytest.mark.slow
async def test_close_stops_endless_retries(publishing: Publishing):
    publishing.fails_always = ValueError("for ever")
    producer = producer_to(publishing, batch_size=1, on_error=deciding(D.RETRY_BATCH_IMMEDIATELY))
    futures = [producer.produce(number) for number in range(3)]
    await until(lambda: len(publishing.attempts) > 5)

    await producer.aclose(timeout=1.0)

    done = await asyncio.gather(*futures, return_exceptions=True)
    assert all(isinstance(one, ValueError | ProducerStoppedError) for one in done)
    attempts = len(publishing.attempts)
    await asyncio.sleep(0)
    assert len(publishing.attempts) == attempts


async def test_attempt_gets_time_after_freeze(publishing: Publishing, monkeypatch: pytest.MonkeyPatch):
    loop, timeouts = asyncio.get_running_loop(), list[float]()
    now, send = loop.time, publishing.send
    publishing.errors = [TopicOverloadedError("full", retry_after_s=0.01)]

    async def note_and_send(*arguments: Any, **named: Any) -> PublishResult:
        timeouts.append(arguments[4])
        return await send(*arguments, **named)

    async def stand_still(_: float) -> None:
        monkeypatch.setattr(loop, "time", lambda: now() + 6.0)

    monkeypatch.setattr(publishing, "send", note_and_send)
    async with producer_to(publishing, publish_timeout_s=5.0) as producer:
        monkeypatch.setattr(producer._life, "sleep", stand_still)
        await producer.produce(1)

    assert len(timeouts) == 2
    assert min(timeouts) > 0


async def test_slow_publish_times_out(publishing: Publishing):
    publishing.hold = asyncio.Event()
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    async with producer_to(
        publishing, publish_timeout_s=0.05, on_error=deciding(D.FAIL_BATCH_AND_CONTINUE, seen=seen)
    ) as producer:
        with pytest.raises(RequestTimeoutError):
            await producer.produce(1)
        publishing.hold.set()
        await producer.produce(2)

    assert isinstance(seen[0][1], RequestTimeoutError)
    assert publishing.messages == [2]


async def test_stop_retries_no_other_batch(publishing: Publishing):
    publishing.fails_always = ValueError("always")

    async def decide(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        return D.FAIL_BATCH_AND_STOP if batch.messages[0] == "last" and retries else D.retry_batch_after(0.01)

    producer = producer_to(publishing, batch_size=1, max_in_flight=3, on_error=decide)
    futures = [producer.produce(message) for message in ("first", "last", "other")]

    async with asyncio.timeout(5):
        done = await asyncio.gather(*futures, return_exceptions=True)

    assert isinstance(done[1], ValueError)
    assert all(isinstance(one, ValueError | ProducerStoppedError) for one in done)
    await producer.aclose()


async def test_numbers_survive_lost_reply_and_cancel(publishing: Publishing):
    publishing.lost_answers = [ConnectionLostError("broken")]
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    retry = deciding(D.retry_batch_after(0.05), seen=seen)
    async with producer_to(publishing, on_error=retry) as producer:
        first, second, third = (producer.produce(message) for message in "abc")
        await until(lambda: seen)
        first.cancel()

        assert await asyncio.gather(second, third) == [2, 3]
    assert publishing.attempts == [["a", "b", "c"], ["b", "c"]]
    assert publishing.messages == ["a", "b", "c"]


async def test_rejection_keeps_uncertain_outcome(publishing: Publishing):
    publishing.errors = [ConnectionLostError("broken"), UnreachableError("nobody there")]
    retry_once = deciding(D.RETRY_BATCH_IMMEDIATELY, D.FAIL_BATCH_AND_CONTINUE)
    async with producer_to(publishing, on_error=retry_once) as producer:
        with pytest.raises(ConnectionLostError, match="broken") as failed:
            await producer.produce(1)

    assert failed.value.outcome is Outcome.MAY_HAVE_RUN
    assert failed.value.__notes__ == ["A later retry did not start: nobody there"]


async def test_close_skips_backoff(publishing: Publishing):
    publishing.errors = [ValueError("once")]
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    producer = producer_to(publishing, on_error=deciding(D.retry_batch_after(60.0), seen=seen), close_timeout_s=30.0)
    future = producer.produce(1)
    await until(lambda: seen)

    async with asyncio.timeout(10):
        await producer.aclose()

    assert await future == 1


async def test_close_retries_until_deadline(publishing: Publishing):
    publishing.errors = [StorageUnavailableError("away")] * 4
    producer = producer_to(publishing, on_error=deciding(D.retry_batch_after(0.01)), close_timeout_s=30.0)
    futures = [producer.produce(number) for number in range(3)]

    await producer.aclose()

    assert await asyncio.gather(*futures) == [1, 2, 3]


async def test_retry_past_close_fails_immediately(publishing: Publishing):
    publishing.fails_always = StorageUnavailableError("away")
    producer = producer_to(publishing, on_error=deciding(D.retry_batch_after(60.0)), close_timeout_s=30.0)
    future = producer.produce(1)

    async with asyncio.timeout(10):
        await producer.aclose()

    with pytest.raises(ProducerStoppedError, match=r"was closed before the batch was published.*away"):
        await future


async def test_close_reports_last_error(publishing: Publishing):
    publishing.fails_always = StorageUnavailableError("away")
    producer = producer_to(publishing, on_error=deciding(D.retry_batch_after(0.01)))
    future = producer.produce(1)

    await producer.aclose(timeout=0.1)

    with pytest.raises(ProducerStoppedError, match="away"):
        await future


async def test_outlives_caller_cancellation():
    class Importer(Grain):
        async def load(self) -> None:
            async with self.context.cluster.batching_producer("orders") as producer:
                await producer.produce(1)
                await given_up.wait()
                await producer.produce(2)

    given_up = asyncio.Event()
    async with alone(kinds=(Importer,)) as cluster:
        orders = Collector()
        await cluster.subscribe("orders", orders)

        with pytest.raises(RequestTimeoutError):
            await cluster.grain(Importer, "a", timeout=0.1).load()
        given_up.set()

        await until(lambda: orders.messages == [1, 2])


async def test_close_flushes_queue(publishing: Publishing):
    producer = producer_to(publishing, batch_size=10, linger_s=5.0)
    futures = [producer.produce(number) for number in range(25)]

    await producer.aclose()

    assert publishing.messages == list(range(25))
    assert all(future.done() and future.exception() is None for future in futures)


async def test_close_fails_remainder_at_deadline(publishing: Publishing):
    publishing.hold = asyncio.Event()
    producer = producer_to(publishing, batch_size=1)
    futures = [producer.produce(number) for number in range(3)]

    await producer.aclose(timeout=0.05)

    done = await asyncio.gather(*futures, return_exceptions=True)
    assert [type(one) for one in done] == [ProducerStoppedError] * 3
    assert [one.outcome for one in done] == [Outcome.MAY_HAVE_RUN, Outcome.NOT_STARTED, Outcome.NOT_STARTED]  # type: ignore[union-attr]
    assert publishing.messages == []


@pytest.mark.parametrize("max_in_flight", [1, 3])
async def test_cancelled_close_settles_all_messages(max_in_flight: int):
    for steps in range(30):
        producer = producer_to(Publishing(), batch_size=1, max_in_flight=max_in_flight)
        futures = [producer.produce(number) for number in range(10)]
        closing = asyncio.create_task(producer.aclose())
        for _ in range(steps):
            await asyncio.sleep(0)

        closing.cancel()
        await asyncio.wait((closing,))
        await producer.aclose(timeout=0)

        assert all(future.done() for future in futures), steps


async def test_cancelled_close_exits_immediately(publishing: Publishing):
    publishing.hold = asyncio.Event()
    producer = producer_to(publishing, close_timeout_s=60.0)
    future = producer.produce(1)
    await until(lambda: publishing.attempts)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await producer.aclose()

    assert isinstance(future.exception(), ProducerStoppedError)


async def test_stops_with_cluster():
    asked: list[Exception] = []

    async def again(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        asked.append(error)
        return D.retry_batch_after(0.01)

    async with alone() as cluster:
        collector = Collector()
        await cluster.subscribe("news", collector)
        producer = cluster.batching_producer("news", BatchingProducerConfig(on_error=again, linger_s=60.0))
        future = producer.produce("last")

    assert await future == 1
    assert collector.messages == ["last"]
    assert asked == []
    with pytest.raises(ProducerStoppedError, match="was closed"):
        producer.produce("too late")


class Bell:
    """An extension that rings when a member has stopped the others. The member's grains end after that."""

    def __init__(self) -> None:
        self.rings = asyncio.Event()

    async def start(self, cluster: Any) -> None:
        """It has nothing to begin."""

    async def stop(self) -> None:
        self.rings.set()


async def test_usable_until_last_turn_of_shutdown():
    class Clerk(Grain):
        async def sell(self) -> int:
            began.set()
            await bell.rings.wait()
            return await producer.produce("sold")

    bell, began = Bell(), asyncio.Event()
    async with cluster_of(2, kinds=[Clerk], topics=True, client=True, extensions=lambda: [bell]) as cluster:
        selling = asyncio.create_task(cluster.client.grain(Clerk, "ada").sell())
        await began.wait()
        member = cluster.owner_of("ada", "clerk")
        producer = member.batching_producer("sales")

        await cluster.leave(member)

        assert await selling == 1
        assert producer.is_stopped


@pytest.mark.slow
async def test_shutdown_stops_endless_retries(monkeypatch: pytest.MonkeyPatch):
    async def broken(*_: object, **__: object) -> PublishResult:
        raise UnreachableError("nobody there")

    monkeypatch.setattr(Publisher, "send", broken)
    seen: list[tuple[int, Exception, PubSubBatch]] = []
    async with alone() as cluster:
        settings = BatchingProducerConfig(on_error=deciding(D.retry_batch_after(0.01), seen=seen))
        producer = cluster.batching_producer("news", settings)
        future = producer.produce(1)
        await until(lambda: len(seen) > 2)

    with pytest.raises(ProducerStoppedError, match=r"was closed before the batch was published.*nobody there"):
        await future
    assert producer.is_stopped


async def test_produce_after_close_raises(publishing: Publishing):
    producer = producer_to(publishing)
    await producer.aclose()
    await producer.aclose()

    with pytest.raises(ProducerStoppedError, match="was closed"):
        producer.produce(1)
    with pytest.raises(ProducerStoppedError, match="was closed"):
        await producer.produce_wait(1)


async def test_backpressure_keeps_order(publishing: Publishing):
    publishing.hold = asyncio.Event()
    async with producer_to(publishing, batch_size=1, queue_count_max=1) as producer:
        producer.produce(0)
        await until(lambda: publishing.attempts)
        producer.produce(1)
        waiting = [asyncio.create_task(producer.produce_wait(number)) for number in range(2, 12)]
        await asyncio.sleep(0)
        assert not any(task.done() for task in waiting)

        waiting[3].cancel()
        publishing.hold.set()
        futures = await asyncio.gather(*waiting, return_exceptions=True)

        await asyncio.gather(*(one for one in futures if isinstance(one, asyncio.Future)))
    assert publishing.messages == [n for n in range(12) if n != 5]


async def test_messages_are_accepted_in_arrival_order(seed: int):
    """Many producers arrive at random times. Some find the queue full, and some are cancelled."""
    draw = random.Random(seed)
    for _ in range(50):
        publishing = Publishing()
        came: list[int] = []
        given_up: set[int] = set()
        size, room = draw.choice([1, 2]), draw.choice([1, 2, 3])

        async with producer_to(publishing, batch_size=size, queue_count_max=room) as producer:

            async def produce(number: int, came: list[int] = came, producer: BatchingProducer = producer) -> None:
                came.append(number)
                await (await producer.produce_wait(number))

            tasks = []
            for number in range(30):
                tasks.append(asyncio.create_task(produce(number)))
                for _ in range(draw.randrange(3)):
                    await asyncio.sleep(0)
                if draw.random() < 0.1:
                    given_up.add(number)
                    tasks[-1].cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        kept = [number for number in came if number not in given_up]
        assert [number for number in publishing.messages if number not in given_up] == kept


async def test_newcomer_cannot_overtake_waiters(publishing: Publishing):
    publishing.hold = asyncio.Event()
    async with producer_to(publishing, batch_size=1, queue_count_max=1) as producer:
        producer.produce(0)
        await until(lambda: publishing.attempts)
        queued = producer.produce(1)
        waiting = [asyncio.create_task(producer.produce_wait(number)) for number in (2, 3)]
        await asyncio.sleep(0)

        queued.cancel()
        with pytest.raises(ProducerQueueFullError):
            producer.produce("late")

        publishing.hold.set()
        await asyncio.gather(*[await task for task in waiting])
    assert publishing.messages == [0, 2, 3]


async def test_wait_queue_is_bounded(publishing: Publishing, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(producer_queue, "LINE_MAX", 2)
    publishing.hold = asyncio.Event()
    async with producer_to(publishing, queue_count_max=1, batch_size=1) as producer:
        first = producer.produce("in flight")
        await until(lambda: publishing.attempts)
        producer.produce("queued")
        waiting = [asyncio.create_task(producer.produce_wait(number)) for number in range(2)]
        await asyncio.sleep(0)

        with pytest.raises(ProducerQueueFullError, match="2 callers with 0 bytes are already waiting"):
            await producer.produce_wait("too many")

        publishing.hold.set()
        await asyncio.gather(first, *[await task for task in waiting])
    assert publishing.messages == ["in flight", "queued", 0, 1]


@pytest.mark.slow
async def test_cost_is_independent_of_waiters(request: pytest.FixtureRequest):
    async def cost_of_one(count: int) -> float:
        """Return the CPU time per message when `count` messages wait together."""
        publishing = Publishing()
        publishing.hold = asyncio.Event()
        async with producer_to(publishing, queue_count_max=1_000) as producer:
            began = thread_time()
            waiting = asyncio.gather(*(producer.produce_wait(number) for number in range(count)))
            await until(lambda: publishing.attempts)
            with pytest.raises(ProducerQueueFullError):
                producer.produce("late")
            publishing.hold.set()
            await asyncio.gather(*await waiting)
            took_s = thread_time() - began
        assert publishing.messages == [*range(count)]
        return took_s / count

    gc.disable()  # it would repeatedly scan the objects of all earlier tests
    request.addfinalizer(gc.enable)

    of_few = min([await cost_of_one(2_500) for _ in range(3)])
    of_many = min([await cost_of_one(25_000) for _ in range(2)])

    assert of_many < 3 * of_few


async def test_stop_fails_waiters(publishing: Publishing):
    publishing.hold = asyncio.Event()
    producer = producer_to(publishing, batch_size=1, queue_count_max=1)
    producer.produce(0)
    await until(lambda: publishing.attempts)
    producer.produce(1)
    waiting = asyncio.create_task(producer.produce_wait(2))
    await asyncio.sleep(0)

    await producer.aclose(timeout=0.01)

    with pytest.raises(ProducerStoppedError):
        await waiting


async def test_concurrent_batches_are_opt_in():
    for allowed in (1, 4):
        publishing = Publishing()
        publishing.hold = asyncio.Event()
        async with producer_to(publishing, batch_size=1, max_in_flight=allowed) as producer:
            futures = [producer.produce(number) for number in range(10)]
            await until(lambda allowed=allowed, publishing=publishing: publishing.at_once == allowed)
            publishing.hold.set()
            await asyncio.gather(*futures)

        assert publishing.at_once_max == allowed
        assert sorted(publishing.messages) == list(range(10))


async def test_batch_lingers_for_more_messages(publishing: Publishing):
    async with producer_to(publishing, batch_size=3, linger_s=10.0) as producer:
        first, second = producer.produce(1), producer.produce(2)
        for _ in range(10):
            await asyncio.sleep(0)
        assert publishing.attempts == []

        await asyncio.gather(first, second, producer.produce(3))

    assert publishing.attempts == [[1, 2, 3]]


async def test_full_queue_skips_linger(publishing: Publishing):
    async with producer_to(publishing, batch_size=3, queue_count_max=2, linger_s=600.0) as producer, asyncio.timeout(5):
        assert await asyncio.gather(producer.produce(1), producer.produce(2)) == [1, 2]


async def test_broken_error_handler_stops_producer():
    async def broken(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        raise RuntimeError("broken")

    async def silent(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        return None  # type: ignore[return-value]

    async def awaits_a_cancelled_task(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        reporting = asyncio.create_task(asyncio.sleep(60))
        reporting.cancel()
        await reporting
        return D.FAIL_BATCH_AND_CONTINUE

    def exits(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
        raise SystemExit(2)

    for handler in (broken, silent, awaits_a_cancelled_task, exits):
        publishing = Publishing()
        publishing.fails_always = ValueError("no")
        producer = producer_to(publishing, on_error=handler)
        with pytest.raises(ValueError, match="no"):
            await producer.produce(1)
        assert producer.is_stopped
        await producer.aclose()


async def test_cancelled_task_stops_producer():
    publishing = Publishing()
    publishing.hold = asyncio.Event()
    producer = producer_to(publishing)
    under_way = producer.produce(1)
    await until(lambda: publishing.attempts)
    waiting = producer.produce(2)

    (task,) = [task for task in asyncio.all_tasks() if task.get_name() == "dbgrains producer news"]
    task.cancel()

    for future in (under_way, waiting):
        with pytest.raises(ProducerStoppedError):
            await future
    with pytest.raises(ProducerStoppedError, match="its task was cancelled"):
        producer.produce(3)
    await producer.aclose()


def producer_tasks() -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("dbgrains producer")]


async def test_cancellation_logs_error():
    publishing = Publishing()
    publishing.hold = asyncio.Event()
    producer = producer_to(publishing)
    producer.produce(1)
    await until(lambda: publishing.attempts)

    (task,) = producer_tasks()
    with capture_logs() as lines:
        task.cancel()
        await until(lambda: producer.is_stopped)

    assert [line["event"] for line in lines] == ["message of a producer failed", "producer failed"]
    await producer.aclose()


@pytest.mark.parametrize("max_in_flight", [1, 3])
async def test_idle_producer_has_no_task(max_in_flight: int):
    producer = producer_to(Publishing(), batch_size=2, max_in_flight=max_in_flight)
    assert not producer_tasks()

    for first in (1, 6):
        assert await asyncio.gather(*map(producer.produce, range(5))) == list(range(first, first + 5))
        await until(lambda: not producer_tasks())


@pytest.mark.parametrize("wait_for", ["accepted", "delivered"])
async def test_flushes_after_grain_deactivates(wait_for: str):
    class Till(Grain):
        async def sell(self) -> None:
            config = BatchingProducerConfig(batch_size=2, linger_s=0.02, wait_for=wait_for)
            producer = self.context.cluster.batching_producer("news", config)
            for number in range(5):
                producer.produce(number)
            self.context.deactivate()

    async with Cluster("shop", kinds=[Till], extensions=[Topics()]) as cluster:
        collector = Collector()
        await cluster.subscribe("news", collector)

        await cluster.grain(Till, "first").sell()

        await until(lambda: collector.count == 5 and not producer_tasks())
        assert collector.messages == list(range(5))


async def test_unserializable_message_fails_alone():
    async with several(1) as cluster:
        member = cluster.members[0]
        collector = Collector()
        await member.subscribe("news", collector)

        async with member.batching_producer("news", BatchingProducerConfig(wait_for="delivered")) as producer:
            first, bad, last = producer.produce(Chat("a")), producer.produce(Unknown()), producer.produce(Chat("b"))
            await asyncio.gather(first, last)
            with pytest.raises(UnknownMessageTypeError):
                await bad

        assert collector.messages == [Chat("a"), Chat("b")]


async def test_oversized_message_fails_alone():
    async with several(1) as cluster:
        collector = Collector()
        await cluster.members[0].subscribe("news", collector)

        async with cluster.members[0].batching_producer("news") as producer:
            first, large, last = (producer.produce(Chat(text)) for text in ("a", "x" * 3_000_000, "b"))

            with pytest.raises(MessageTooLargeError, match="a Chat with 30000"):
                await large
            assert await asyncio.gather(first, last) == [1, 2]


async def test_batches_respect_topic_limits():
    async with several(1, config=TopicsConfig(batch_count_max=100)) as cluster:
        member = cluster.members[0]
        for settings, text in (
            (BatchingProducerConfig(batch_size=20_000), ""),
            (BatchingProducerConfig(batch_bytes_max=1 << 30), "x" * 50_000),
        ):
            async with member.batching_producer("news", settings) as producer:
                await asyncio.gather(*(producer.produce(Chat(text)) for _ in range(250)))


@pytest.mark.slow
@pytest.mark.parametrize("waits", [False, True], ids=["refused", "held back"])
async def test_waits_for_lagging_topic(waits: bool):
    async with alone(TopicsConfig(backlog_count_max=500), waits=waits) as cluster:
        collector = Collector()

        async def patient(context: Any) -> None:
            await asyncio.sleep(0)
            await collector(context)

        await cluster.subscribe("news", patient)
        async with cluster.batching_producer("news") as producer:
            futures = [await producer.produce_wait(number) for number in range(5000)]
            assert await asyncio.gather(*futures) == list(range(1, 5001))

        assert bool(cluster.pubsub.statistics().refused) != waits
        await until(lambda: collector.count == 5000)


async def test_cancel_during_backpressure_drops_message(publishing: Publishing):
    publishing.errors = [TopicOverloadedError("later", retry_after_s=0.01)] * 3
    async with producer_to(publishing) as producer:
        first, second = producer.produce(1), producer.produce(2)
        await until(lambda: publishing.attempts)
        first.cancel()
        assert await second == 1

    assert publishing.messages == [2]


async def test_lasting_overload_reaches_error_handler():
    config = TopicsConfig(backlog_count_max=10)
    async with alone(config) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        errors: list[Exception] = []

        async def decide(retries: int, error: Exception, batch: PubSubBatch) -> PublishingErrorDecision:
            errors.append(error)
            slow.go.set()
            return D.retry_batch_after(0.01)

        settings = BatchingProducerConfig(batch_size=5, publish_timeout_s=0.2, on_error=decide)
        async with cluster.batching_producer("news", settings) as producer:
            await asyncio.gather(*(producer.produce(number) for number in range(50)))

        assert isinstance(errors[0], TopicOverloadedError)
        await until(lambda: slow.count == 50)
        assert slow.messages == list(range(50))


async def test_invalid_settings_are_rejected():
    for wrong in ({"batch_size": 0}, {"linger_s": -1.0}, {"wait_for": "luck"}, {"on_error": 7}, {"max_in_flight": 0}):
        with pytest.raises(ConfigError):
            BatchingProducerConfig(**wrong)  # type: ignore[arg-type]
    with pytest.raises(ConfigError):
        D.retry_batch_after(-1)
    async with alone() as cluster:
        with pytest.raises(ConfigError, match="BatchingProducerConfig"):
            cluster.batching_producer("news", {"batch_size": 1})  # type: ignore[arg-type]


async def test_unhandled_batch_fails_delivery_wait():
    async with alone() as cluster:
        await cluster.subscribe("news", Collector())
        await cluster.subscribe("news", ThrowingCollector(lambda message: message == "bad"))

        async with cluster.batching_producer("news", BatchingProducerConfig(wait_for="delivered")) as producer:
            assert await producer.produce("good") == 1
            with pytest.raises(DeliveryFailedError, match=r"1 of 2 subscribers .* at #2: ValueError: cannot") as failed:
                await producer.produce("bad")
            with pytest.raises(ProducerStoppedError):
                await producer.produce("good")

        assert failed.value.outcome is Outcome.RAN
        assert [failure.sequence for failure in failed.value.result.failures] == [2]


@pytest.mark.slow
async def test_delivery_wait_covers_all_attempts(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(publisher, "DELIVERY_GRACE_S", 0.1)
    config = TopicsConfig(subscriber_timeout_s=0.2, retry_min_s=0.1, retry_max_s=0.2)
    async with alone(config) as cluster:
        thrower = ThrowingCollector(lambda _: True)
        await cluster.subscribe("news", thrower, guarantee="at_least_once")

        result = await cluster.publisher().publish("news", "by itself", wait_for="delivered")
        async with cluster.batching_producer("news", BatchingProducerConfig(wait_for="delivered")) as producer:
            with pytest.raises(DeliveryFailedError, match="ValueError: cannot bear in a batch"):
                await producer.produce("in a batch")

        assert [failure.error_type for failure in result.failures] == ["ValueError"]
        assert thrower.thrown == 2 * config.deliveries_max


async def test_undelivered_batch_can_be_republished():
    async with alone() as cluster:
        throwing = ThrowingCollector(lambda _: True, times=2)
        await cluster.subscribe("news", throwing)

        settings = BatchingProducerConfig(wait_for="delivered", on_error=deciding(D.RETRY_BATCH_IMMEDIATELY))
        async with cluster.batching_producer("news", settings) as producer:
            assert await producer.produce("late") == 3

        assert throwing.messages == ["late"]


async def test_log_counts_failed_messages():
    with capture_logs() as logs:
        async with several(1) as cluster:
            producer = cluster.members[0].batching_producer("news")
            for _ in range(10):
                producer.produce(Unknown())
            for _ in range(5):
                producer.produce("too late")
            producer._stop(None)

    lines = [(one["type"], one.get("more", 1)) for one in logs if one["event"] == "message of a producer failed"]
    assert sorted(lines) == [
        ("ProducerStoppedError", 1), ("ProducerStoppedError", 4),
        ("UnknownMessageTypeError", 1), ("UnknownMessageTypeError", 9),
    ]  # fmt: skip


@pytest.mark.parametrize("steps", range(5))
async def test_wait_covers_just_dequeued_batches(steps: int):
    async with Cluster("shop", extensions=[Topics()]) as cluster:
        producer = cluster.batching_producer("orders", BatchingProducerConfig(max_in_flight=4, batch_size=100))
        produced = [producer.produce(number) for number in range(200)]
        for _ in range(steps):
            await asyncio.sleep(0)

        assert await producer.publish_waiting(5) == 0
        assert all(one.done() for one in produced)
