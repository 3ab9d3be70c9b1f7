"""Grains called from threads that have no event loop."""

import asyncio
import copy
import gc
import multiprocessing
import threading
import uuid
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import ROUND_HALF_UP, Decimal, localcontext
from inspect import CORO_CLOSED, getcoroutinestate
from typing import Any
from unittest.mock import patch

import pydantic
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    ClusterConfig,
    ClusterNotRunningError,
    ConfigError,
    DbgrainsError,
    Grain,
    GrainError,
    InMemoryAgent,
    InMemoryProvider,
    Outcome,
    PartitionIdentityLookup,
    Reminders,
    SerializationError,
    StorageUnavailableError,
    StreamLostError,
    SyncCluster,
    Topics,
    WrongLoopError,
)
from dbgrains.cluster.cluster_thread import ClusterThread


class Counter(Grain):
    count = 0

    async def increment(self, by: int = 1) -> int:
        self.count += by
        return self.count

    async def fail(self) -> None:
        raise GrainError("closed on Sundays", code="closed")

    async def upto(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number

    async def upto_a_fault(self) -> AsyncIterator[int]:
        yield 0
        raise GrainError("the disk is full")

    async def upto_a_wrong_type(self, wrong: int) -> AsyncIterator[int]:
        for number in range(100):
            yield "many" if number == wrong else number

    async def wait(self) -> None:
        await asyncio.sleep(60)


class Phone(Grain):
    """A grain with a method that references have as well."""

    async def call(self, number: str = "112") -> str:
        return f"{self.context.identity} calls {number}"


class Desk(pydantic.BaseModel):
    phone: Phone


class Office(Grain):
    async def ring_at(self, desk: Desk) -> str:
        return await desk.phone.call()

    async def phone(self) -> Phone:
        return self.context.grain(Phone, "desk")

    async def phones(self) -> list[Phone]:
        return [self.context.grain(Phone, name) for name in ("desk", "door")]

    async def each_phone(self) -> AsyncIterator[Phone]:
        yield self.context.grain(Phone, "desk")

    async def ring(self, phone: Phone) -> str:
        return await phone.call()


@pytest.fixture
def cluster() -> Iterator[SyncCluster]:
    with SyncCluster("shop", kinds=[Counter]) as cluster:
        yield cluster


def test_calls_return_results_and_raise_errors(cluster: SyncCluster):
    counter = cluster.grain(Counter, "clicks")

    assert (counter.increment(), counter.increment(by=2), counter.call(Counter.increment, 3)) == (1, 3, 6)
    with pytest.raises(GrainError, match="closed on Sundays"):
        counter.fail()
    with pytest.raises(AttributeError, match="Counter has no method 'incremnt'"):
        counter.incremnt()
    assert {"increment", "upto"} <= set(dir(counter))


def test_stream_iterator_allows_early_exit(cluster: SyncCluster):
    counter = cluster.grain(Counter, "clicks")

    assert list(counter.upto(3)) == [0, 1, 2]
    for number in counter.upto(1_000_000):
        if number == 2:
            break
    assert counter.increment() == 1


def test_stream_switches_threads_once_per_batch(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto(2000)

    with patch.object(ClusterThread, "run", autospec=True, side_effect=ClusterThread.run) as switch:
        assert list(numbers) == list(range(2000))

    assert switch.call_count < 100


def test_stream_yields_items_before_undecodable_one(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto_a_wrong_type(30)
    assert [next(numbers) for _ in range(30)] == list(range(30))

    with pytest.raises(SerializationError):
        next(numbers)
    with pytest.raises(StreamLostError):
        next(numbers)


def test_threads_divide_one_stream(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto(2000)

    with ThreadPoolExecutor(4) as threads:
        shares = list(threads.map(list, [numbers] * 4))

    assert sorted(number for share in shares for number in share) == list(range(2000))


def test_close_drops_rest_of_batch(cluster: SyncCluster):
    closed, cut_off = cluster.grain(Counter, "clicks").upto(1000), cluster.grain(Counter, "clicks").upto(1000)
    assert [(next(closed), next(cut_off)) for _ in range(3)] == [(0, 0), (1, 1), (2, 2)]

    closed.close()
    cluster.close()

    assert list(closed) == []
    with pytest.raises(ClusterNotRunningError, match="was closed"):
        next(cut_off)


def test_threads_call_concurrently(cluster: SyncCluster):
    counter = cluster.grain(Counter, "clicks")

    with ThreadPoolExecutor(16) as threads:
        counts = list(threads.map(lambda _: counter.increment(), range(500)))

    assert sorted(counts) == list(range(1, 501))


def test_first_call_starts_cluster_once():
    cluster = SyncCluster("shop", kinds=[Counter])
    with ThreadPoolExecutor(8) as threads:
        counts = list(threads.map(lambda _: cluster.grain(Counter, "clicks").increment(), range(8)))

    assert sorted(counts) == list(range(1, 9))
    cluster.close()
    assert cluster.grain(Counter, "clicks").increment() == 1
    cluster.close()


def test_close_fails_in_flight_call():
    cluster = SyncCluster("shop", kinds=[Counter], config=ClusterConfig(shutdown_timeout_s=0.1))
    errors: list[BaseException] = []

    def wait() -> None:
        try:
            cluster.grain(Counter, "clicks", timeout=30.0).wait()
        except DbgrainsError as error:
            errors.append(error)

    cluster.start()
    thread = threading.Thread(target=wait)
    thread.start()
    while cluster.run(active_grains(cluster)) == 0:
        pass
    cluster.close()
    thread.join(10)

    assert len(errors) == 1


async def active_grains(cluster: SyncCluster) -> int:
    return len(cluster.cluster.activations())


def test_call_on_own_loop_is_rejected(cluster: SyncCluster):
    async def call() -> Any:
        return cluster.grain(Counter, "clicks").increment()

    with pytest.raises(WrongLoopError, match="its own event loop"):
        cluster.run(call())


def test_bad_arguments_and_failed_start_raise():
    with pytest.raises(ConfigError, match="a client needs a provider"):
        SyncCluster("shop", client=True)
    with pytest.raises(TypeError, match="lokup"):
        SyncCluster("shop", lokup=PartitionIdentityLookup())
    away = SyncCluster("shop", kinds=[Counter], redis="redis://127.0.0.1:1", config=ClusterConfig.for_tests())
    with pytest.raises(StorageUnavailableError, match=r"127\.0\.0\.1:1"):
        away.grain(Counter, "clicks").increment()


@pytest.mark.gate
def test_fork_does_not_duplicate_local_grains(cluster: SyncCluster):
    def call(answer: Any) -> None:
        try:
            answer.send(cluster.grain(Counter, "clicks").increment())
        except ClusterNotRunningError as error:
            answer.send(str(error))

    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=call, args=(theirs,))
    process.start()

    assert ours.poll(30)
    assert "add redis=" in ours.recv()
    process.join(10)
    assert process.exitcode == 0


def forked(work: Any) -> Any:
    """Run `work` in a forked process, and return its result."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=lambda: theirs.send(work()))
    process.start()
    assert ours.poll(30)
    process.join(10)
    assert process.exitcode == 0
    return ours.recv()


@pytest.mark.slow
@pytest.mark.parametrize("extensions", [[], [Topics()]], ids=["its own topics", "topics of the program"])
def test_first_message_arrives_after_fork_or_close(extensions: list[Topics]):
    cluster = SyncCluster("shop", kinds=[Counter], extensions=extensions)

    def publish() -> list[object]:
        got: list[object] = []

        async def handler(context: Any) -> None:
            got.append(context.message)

        cluster.run(cluster.cluster.subscribe("news", handler))
        cluster.run(cluster.cluster.publisher().publish("news", "open", wait_for="delivered"))
        cluster.close()
        return got

    assert [forked(publish), publish(), publish()] == [["open"]] * 3


def refusal_of(work: Any) -> str:
    with pytest.raises(ClusterNotRunningError) as refused:
        work()
    return str(refused.value)


def test_fork_cannot_read_inherited_stream(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto(1000)
    assert next(numbers) == 0

    assert "forked" in forked(lambda: refusal_of(lambda: next(numbers)))
    assert next(numbers) == 1


@pytest.mark.gate
def test_fork_rejects_parent_extensions():
    with SyncCluster(
        "shop", provider=InMemoryProvider(InMemoryAgent()), lookup=PartitionIdentityLookup(), extensions=[Topics()]
    ) as cluster:
        assert "fork before its first call" in forked(lambda: refusal_of(cluster.start))


@pytest.mark.gate
def test_fork_rejects_parent_provider():
    with SyncCluster("shop", provider=InMemoryProvider(InMemoryAgent()), lookup=PartitionIdentityLookup()) as cluster:
        assert "fork before its first call" in forked(lambda: refusal_of(cluster.start))


def test_call_during_close_starts_no_second_cluster():
    is_stopping, may_stop = threading.Event(), threading.Event()

    class Slow(Grain):
        async def touch(self) -> None: ...

        async def on_stopping(self) -> None:
            is_stopping.set()
            await asyncio.to_thread(may_stop.wait, 10)

    provider, lookup = InMemoryProvider(InMemoryAgent()), PartitionIdentityLookup()
    with SyncCluster("shop", kinds=[Slow], provider=provider, lookup=lookup) as cluster, ThreadPoolExecutor() as pool:
        cluster.grain(Slow, "a").touch()
        closed = pool.submit(cluster.close)
        assert is_stopping.wait(10)

        with pytest.raises(ClusterNotRunningError, match="is leaving"):
            cluster.grain(Slow, "a").touch()

        may_stop.set()
        closed.result()
        cluster.grain(Slow, "a").touch()


def test_stale_publisher_reports_stopped_cluster(cluster: SyncCluster):
    cluster.start()
    publisher = cluster.cluster.publisher()
    cluster.close()

    with pytest.raises(ClusterNotRunningError, match="is stopped") as raised:
        cluster.run(publisher.publish("news", "open"))

    assert raised.value.outcome is Outcome.NOT_STARTED


def test_reminders_work_after_close():
    alarms = threading.Semaphore(0)

    class Alarm(Grain):
        async def set(self) -> None:
            await self.reminders.set("ring", self.ring, after=timedelta(milliseconds=10))

        async def ring(self) -> None:
            alarms.release()

    cluster = SyncCluster("shop", kinds=[Alarm], extensions=[Reminders()])
    for _ in range(2):
        with cluster:
            cluster.grain(Alarm, "one").set()
            assert alarms.acquire(timeout=20)


def test_close_fails_open_stream(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto(1000)
    assert next(numbers) == 0

    cluster.close()
    cluster.start()

    with pytest.raises(ClusterNotRunningError, match="was closed"):
        list(numbers)


def test_stream_is_not_started_only_without_items(cluster: SyncCluster):
    begun, unread = cluster.grain(Counter, "clicks").upto(1000), cluster.grain(Counter, "clicks").upto(1000)
    assert next(begun) == 0

    cluster.close()

    for numbers, outcome in ((begun, Outcome.MAY_HAVE_RUN), (unread, Outcome.NOT_STARTED)):
        with pytest.raises(ClusterNotRunningError) as raised:
            next(numbers)
        assert raised.value.outcome is outcome


def test_work_interrupted_by_close_may_have_run(cluster: SyncCluster):
    has_begun = threading.Event()

    async def work() -> None:
        await cluster.cluster.grain(Counter, "clicks").increment()
        has_begun.set()
        await asyncio.Event().wait()

    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(cluster.run, work())
        assert has_begun.wait(10)
        cluster.close()

    error = running.exception()
    assert isinstance(error, ClusterNotRunningError)
    assert error.outcome is Outcome.MAY_HAVE_RUN


def test_failed_stream_is_never_complete(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto_a_fault()
    assert next(numbers) == 0

    with pytest.raises(GrainError, match="the disk is full"):
        next(numbers)

    for _ in range(2):
        with pytest.raises(StreamLostError, match="an earlier attempt has failed"):
            next(numbers)


def test_finished_stream_yields_nothing(cluster: SyncCluster):
    closed, read = cluster.grain(Counter, "clicks").upto(1000), cluster.grain(Counter, "clicks").upto(2)
    assert next(closed) == 0
    assert list(read) == [0, 1]

    closed.close()
    cluster.close()

    assert [*closed, *read] == []


def test_discarded_stream_starts_no_cluster(cluster: SyncCluster):
    numbers = cluster.grain(Counter, "clicks").upto(1000)
    assert next(numbers) == 0
    cluster.close()

    del numbers
    gc.collect()

    assert repr(cluster) == "SyncCluster('shop', running=False)"


class Slow:
    """An extension that blocks the join until it is released, and then optionally fails."""

    def __init__(self, error: Exception | None = None) -> None:
        self.go = threading.Event()
        self.starts = 0
        self._error = error

    async def start(self, cluster: Any) -> None:
        self.starts += 1
        while not self.go.is_set():
            await asyncio.sleep(0.001)
        if self._error is not None:
            raise self._error

    async def stop(self) -> None:
        """Nothing runs."""


def test_waiting_threads_share_start_error(monkeypatch: pytest.MonkeyPatch):
    slow = Slow(ConfigError("not today"))
    cluster = SyncCluster("shop", kinds=[Counter], extensions=[slow])
    waiting = threading.Semaphore(0)
    wait = ClusterThread.wait_until_joined

    def counted(self: ClusterThread) -> None:
        waiting.release()
        wait(self)

    monkeypatch.setattr(ClusterThread, "wait_until_joined", counted)
    with ThreadPoolExecutor(5) as threads:
        calls = [threads.submit(cluster.grain(Counter, "clicks").increment) for _ in range(5)]
        for _ in calls:
            assert waiting.acquire(timeout=10)
        slow.go.set()

        assert [str(call.exception(10)) for call in calls] == ["not today"] * 5
    assert slow.starts == 1


def test_interrupted_start_continues(monkeypatch: pytest.MonkeyPatch):
    slow = Slow()
    cluster = SyncCluster("shop", kinds=[Counter], extensions=[slow])

    def interrupted(self: ClusterThread) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ClusterThread, "wait_until_joined", interrupted)
        with pytest.raises(KeyboardInterrupt):
            cluster.start()
    slow.go.set()

    assert cluster.grain(Counter, "clicks").increment() == 1
    cluster.close()
    assert slow.starts == 1
    assert not [thread for thread in threading.enumerate() if thread.name == "cluster shop"]


def test_thread_exhaustion_is_retried(
    monkeypatch: pytest.MonkeyPatch,
):
    cluster = SyncCluster("shop", kinds=[Counter])

    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="can't start new thread"):
            cluster.start()

    with cluster:
        assert cluster.grain(Counter, "clicks").increment() == 1


def test_next_call_replaces_stopped_cluster(cluster: SyncCluster):
    cluster.grain(Counter, "clicks").increment()
    ended = cluster.cluster

    cluster.run(ended.shutdown())
    while cluster.cluster is ended:
        pass

    assert cluster.grain(Counter, "clicks").increment() == 1


@pytest.mark.parametrize("is_closed", [False, True])
def test_unexpected_stop_warns_of_subscriptions(is_closed: bool):
    async def handler(context: Any) -> None: ...

    with capture_logs() as logs, SyncCluster("shop", extensions=[Topics()]) as cluster:
        ended = cluster.cluster
        cluster.run(ended.subscribe("news", handler))

        if not is_closed:
            with suppress(ClusterNotRunningError):
                cluster.run(ended.shutdown())
            while cluster.cluster is ended:
                pass

    assert [one["topics"] for one in logs if "subscribe them again" in one["event"]] == (
        [] if is_closed else [["news"]]
    )


def test_method_named_call_can_be_called():
    with SyncCluster("office", kinds=[Phone]) as cluster:
        phone = cluster.grain(Phone, "desk")

        answers = [phone.call("1"), phone.call(number="1"), phone.call(Phone.call, "1"), phone.call()]

    assert answers == ["desk calls 1"] * 3 + ["desk calls 112"]


def test_keyword_arguments_may_have_any_name():
    class Greeter(Grain):
        async def greet(self, name: str, method: str, args: str) -> str:
            return f"{name} {method} {args}"

    with SyncCluster("office", kinds=[Greeter]) as cluster:
        greeter, words = cluster.grain(Greeter, "g"), {"name": "a", "method": "b", "args": "c"}

        assert [greeter.greet(**words), greeter.call(Greeter.greet, **words)] == ["a b c"] * 2


def test_returned_references_are_usable():
    with SyncCluster("office", kinds=[Phone, Office]) as cluster:
        office = cluster.grain(Office, "hq")

        assert office.phone().call("1") == "desk calls 1"
        assert [phone.call("1") for phone in office.phones()] == ["desk calls 1", "door calls 1"]
        assert [phone.call("1") for phone in office.each_phone()] == ["desk calls 1"]
        assert office.ring(office.phone()) == "desk calls 112"


def test_reference_works_as_model_field():
    with SyncCluster("shop", kinds=[Office, Phone]) as cluster:
        office = cluster.grain(Office, "a")

        assert office.ring_at(Desk(phone=cluster.grain(Phone, "door"))) == "door calls 112"
        with pytest.raises(pydantic.ValidationError):
            Desk(phone=office)


def test_references_compare_and_copy(cluster: SyncCluster):
    one, same, other = (cluster.grain(Counter, name) for name in ("a", "a", "b"))

    assert len({one, same, other}) == 2
    assert copy.deepcopy({"counter": one}) == {"counter": copy.copy(same)}


def test_cancelled_task_is_not_taken_for_shutdown(cluster: SyncCluster):
    async def work() -> None:
        task = asyncio.create_task(asyncio.sleep(60))
        task.cancel()
        await task

    with pytest.raises(CancelledError):
        cluster.run(work())


def test_close_on_own_loop_is_rejected(cluster: SyncCluster):
    async def close() -> None:
        cluster.close()

    with pytest.raises(WrongLoopError, match="its own event loop"):
        cluster.run(close())


def test_work_during_loop_close_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = SyncCluster("shop", kinds=[Counter])
    thread = cluster._started()
    has_stopped, may_close = threading.Event(), threading.Event()
    close = thread._loop.close

    def close_later() -> None:
        has_stopped.set()
        may_close.wait(10)
        close()

    monkeypatch.setattr(thread._loop, "close", close_later)
    call, cleanup = asyncio.sleep(0), asyncio.sleep(0)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(cluster.close)
        assert has_stopped.wait(10)
        try:
            thread.run_later(cleanup)
            with pytest.raises(ClusterNotRunningError) as refused:
                thread.run(call)
        finally:
            may_close.set()

    assert [getcoroutinestate(work) for work in (call, cleanup)] == [CORO_CLOSED, CORO_CLOSED]
    assert refused.value.outcome is Outcome.NOT_STARTED


def test_stopping_local_grain_is_not_reactivated():
    stops, may_end = threading.Event(), threading.Event()

    class Slow(Grain):
        async def ping(self) -> str:
            return "here"

        async def on_stopping(self) -> None:
            stops.set()
            await asyncio.to_thread(may_end.wait, 10)

    with SyncCluster("shop", kinds=[Slow]) as cluster, ThreadPoolExecutor() as pool:
        grain = cluster.grain(Slow, "a")
        grain.ping()
        closing = pool.submit(cluster.close)
        assert stops.wait(10)

        with pytest.raises(ClusterNotRunningError, match="is leaving"):
            grain.ping()
        assert cluster.cluster.name == "shop"  # the last turns may still access it

        may_end.set()
        closing.result()
        assert grain.ping() == "here"


def test_falsy_error_is_raised(cluster: SyncCluster):
    class ProblemsError(Exception):
        def __len__(self) -> int:
            return 0

    async def fail() -> None:
        raise ProblemsError

    with pytest.raises(ProblemsError):
        cluster.run(fail())


def test_async_stream_fails_after_shutdown():
    class Feed(Grain):
        async def items(self) -> AsyncIterator[int]:
            yield 1
            await asyncio.Event().wait()

    async def read() -> int:
        streams.append(streams[0] if streams else shop.cluster.grain(Feed, "one").items())
        return await anext(streams[0])

    streams = []
    with SyncCluster("shop", kinds=[Feed]) as shop:
        assert shop.run(read()) == 1
        shop.close()

        with pytest.raises(StreamLostError, match="another event loop"):
            shop.run(read())


@pytest.mark.parametrize("key", [False, uuid.uuid4])
def test_accidentally_constant_key_is_rejected(cluster: SyncCluster, key):
    with pytest.raises(TypeError, match="idempotency_key must be str"):
        cluster.cluster.grain(Counter, "one", idempotency_key=key)


def test_turns_inherit_construction_context():
    class Till(Grain):
        async def rounded(self, price: Decimal) -> Decimal:
            return price.quantize(Decimal("0.01"))

    with localcontext(rounding=ROUND_HALF_UP):
        cluster = SyncCluster("test", kinds=[Till])

    for _ in range(2):
        with cluster:
            assert cluster.grain(Till, "one").rounded(Decimal("2.665")) == Decimal("2.67")


def test_message_type_generator_survives_close():
    @dataclass
    class Order:
        number: int

    parts = {"provider": InMemoryProvider(InMemoryAgent()), "lookup": PartitionIdentityLookup()}
    cluster = SyncCluster("test", kinds=[Counter], messages=(one for one in [Order]), **parts)

    for _ in range(2):
        with cluster:
            assert cluster.cluster.remote.serializers.encode(Order(1))


def test_method_named_call_accepts_none():
    class Phone(Grain):
        async def call(self, number: str | None) -> str:
            return number or "nobody"

    with SyncCluster("test", kinds=[Phone]) as cluster:
        assert cluster.grain(Phone, "one").call(None) == "nobody"


class Idle(Grain):
    async def ping(self) -> None:
        """Do nothing."""


def test_close_waits_for_starting_thread(monkeypatch: pytest.MonkeyPatch):
    cluster, start = SyncCluster("early", kinds=[Idle]), threading.Thread.start
    closing: list[Future[None]] = []
    with ThreadPoolExecutor(1) as pool:

        def close_before(thread: threading.Thread) -> None:
            if thread.name == "cluster early":
                closing.append(pool.submit(cluster.close))
                wait(closing, timeout=0.1)
            start(thread)

        monkeypatch.setattr(threading.Thread, "start", close_before)
        cluster.start()

        closing[0].result()
