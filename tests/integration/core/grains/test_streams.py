"""Streaming methods: ordering, backpressure, and cleanup when either side stops."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterConfig, Grain, GrainError, SerializationError, StreamLostError
from dbgrains.actor.process import ReplyTo
from dbgrains.core.activation.turns import stream_source
from dbgrains.core.grains import streams as grain_streams
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import LEASE, AloneSite
from tests.integration.support.typed_grains import LAYOUTS, Feed, Watcher, caller_in, kinds
from tests.support.waiting import until


@pytest.fixture
def watcher() -> Watcher:
    return Watcher()


@pytest.fixture(params=LAYOUTS)
async def caller(request: pytest.FixtureRequest, watcher: Watcher) -> AsyncIterator[Cluster]:
    async with caller_in(request.param, kinds(watcher)) as cluster:
        yield cluster


async def test_all_items_arrive_in_order(caller: Cluster, watcher: Watcher):
    assert [number async for number in caller.grain(Feed, "f").numbers(1000)] == list(range(1000))
    assert watcher.events == ["exhausted", "closed"]


async def test_stream_may_be_empty(caller: Cluster):
    assert [number async for number in caller.grain(Feed, "f").numbers(0)] == []


async def test_items_precede_error(caller: Cluster):
    seen = []
    with pytest.raises(GrainError, match="ValueError: no 100"):
        async for number in caller.grain(Feed, "f").numbers(1000, fail_at=100):
            seen.append(number)

    assert seen == list(range(100))


async def test_slow_reader_applies_backpressure(caller: Cluster):
    feed = caller.grain(Feed, "f")
    async with aclosing(feed.numbers(100_000)) as numbers:  # type: ignore[type-var]
        assert await anext(numbers) == 0
        given, same = 0, 0
        while same < 20 and given <= 3 * stream_source.ITEMS_MAX:
            before, given = given, await feed.so_far()
            same = same + 1 if given == before else 0

    assert 0 < given <= 3 * stream_source.ITEMS_MAX


async def test_early_exit_closes_generator(caller: Cluster, watcher: Watcher):
    async for _ in caller.grain(Feed, "f").numbers(100_000):
        break

    await until(lambda: watcher.events == ["closed"])


async def test_items_interleave_with_calls(caller: Cluster, watcher: Watcher):
    feed = caller.grain(Feed, "f")
    numbers = feed.pushed()
    for number in range(3):
        following = asyncio.ensure_future(anext(numbers))
        await until(lambda: watcher.pulls == number + 1)  # noqa: B023  asked before the next round
        await feed.push(number)
        assert await following == number
    await numbers.aclose()  # type: ignore[attr-defined]

    await until(lambda: watcher.events == ["closed"])


async def test_silence_may_outlast_request_timeout(caller: Cluster, monkeypatch: pytest.MonkeyPatch):
    asked_s: list[float] = []
    serve = stream_source.StreamSource.next

    def answer_soon(source: stream_source.StreamSource, reader: ReplyTo, wait_s: float) -> None:
        asked_s.append(wait_s)
        serve(source, reader, 0.01)

    monkeypatch.setattr(stream_source.StreamSource, "next", answer_soon)
    feed = caller.grain(Feed, "f", timeout=20.0)
    following = asyncio.ensure_future(anext(feed.pushed()))
    await until(lambda: len(asked_s) > 3)
    await feed.push(7)

    assert await following == 7
    assert max(asked_s) <= 10.0, "it asks to be answered, with no item if need be, long before its own deadline"


async def test_large_items_use_small_batches(caller: Cluster):
    sizes = [len(item) async for item in caller.grain(Feed, "f").large(200_000, 20)]

    assert sizes == [200_000] * 20


async def test_deactivation_ends_streams(caller: Cluster, watcher: Watcher):
    feed = caller.grain(Feed, "f")
    numbers = feed.pushed()
    await feed.push(1)
    assert await anext(numbers) == 1
    await feed.leave()

    for _ in range(2):  # a second read must not look like the end of the stream either
        with pytest.raises(StreamLostError):
            await anext(numbers)
    await until(lambda: watcher.events == ["closed"])


async def test_reader_ignores_next_activations_stream(caller: Cluster):
    feed = caller.grain(Feed, "f")
    first = feed.pushed()
    await feed.push(1)
    assert await anext(first) == 1
    await feed.leave()
    second = feed.pushed()
    await feed.push(2)
    await feed.push(3)
    assert await anext(second) == 2

    with pytest.raises(StreamLostError):
        async with asyncio.timeout(5):
            await anext(first)


async def test_timed_out_read_loses_nothing(caller: Cluster):
    feed = caller.grain(Feed, "f")
    numbers = feed.pushed()
    for number in range(3):
        for _ in range(2):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.001):
                    await anext(numbers)
        await feed.push(number)
        assert await anext(numbers) == number


async def test_concurrent_readers_split_items(caller: Cluster):
    numbers = caller.grain(Feed, "f").numbers(300)

    async def read() -> list[int]:
        return [number async for number in numbers]

    first, second = await asyncio.gather(read(), read())

    assert sorted(first + second) == list(range(300))


@pytest.mark.gate
async def test_slow_item_processing_is_allowed(monkeypatch: pytest.MonkeyPatch, watcher: Watcher):
    monkeypatch.setattr(grain_streams, "READER_TIMEOUT_S", 0.1)
    monkeypatch.setattr(stream_source, "READER_TIMEOUT_S", 0.1)
    async with caller_in("alone", kinds(watcher)) as caller:
        numbers = caller.grain(Feed, "f").numbers(100)
        read = [await anext(numbers)]
        await asyncio.sleep(0.3)
        read += [number async for number in numbers]

    assert read == list(range(100))


@pytest.mark.gate
async def test_reader_may_pause_after_timed_read(monkeypatch: pytest.MonkeyPatch, watcher: Watcher):
    monkeypatch.setattr(grain_streams, "READER_TIMEOUT_S", 0.1)
    monkeypatch.setattr(stream_source, "READER_TIMEOUT_S", 0.1)
    async with caller_in("alone", kinds(watcher)) as caller:
        feed = caller.grain(Feed, "f")
        numbers = feed.pushed()
        await feed.push(0)
        assert await anext(numbers) == 0
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await anext(numbers)
        for number in (1, 2):
            await feed.push(number)
        await asyncio.sleep(0.3)

        assert [await anext(numbers), await anext(numbers)] == [1, 2]


class Stubborn(Grain):
    """Its streams don't end as they should when their reader has left."""

    def __init__(self) -> None:
        self.calls = 0

    async def fails(self) -> AsyncIterator[int]:
        try:
            yield 1
            await asyncio.Event().wait()
        finally:
            raise ValueError("the cursor is closed")

    async def goes_on(self) -> AsyncIterator[int]:
        while True:
            yield 1
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    async def call(self) -> int:
        self.calls += 1
        return self.calls


@pytest.mark.parametrize("name", ["fails", "goes_on"])
async def test_generator_failure_spares_grain(name: str):
    async with cluster_of(1, kinds=[Stubborn], site=AloneSite()) as fixture:
        grain = fixture.members[0].grain(Stubborn, "1")
        assert await grain.call() == 1
        cell: Any = fixture.members[0].system.registry.get("@grain/stubborn/1")
        async with aclosing(getattr(grain, name)()) as items:
            assert await anext(items) == 1
        await until(lambda: not cell.running_turns.is_busy)

        assert await grain.call() == 2


class Page(Grain):
    """Reads a stream whose grain calls it."""

    async def read(self) -> list[str]:
        return [line async for line in self.context.grain(Book, self.context.identity).lines()]

    async def read_one(self) -> str:
        async with aclosing(self.context.grain(Book, self.context.identity).titles()) as titles:
            return await anext(titles)

    async def name(self) -> str:
        return "page"


class Book(Grain):
    async def lines(self) -> AsyncIterator[str]:
        page = self.context.grain(Page, self.context.identity)
        for _ in range(3):
            yield await page.name()

    async def titles(self) -> AsyncIterator[str]:
        yield "title"
        page = self.context.grain(Page, self.context.identity)
        yield await page.name()


@pytest.mark.parametrize("members", [1, 2])
async def test_calling_reader_is_cycle(members: int):
    async with cluster_of(0, config=ClusterConfig(lease=LEASE)) as fixture:
        for some in [[Page], [Book]] if members == 2 else [[Page, Book]]:
            await fixture.add_member(some)
        await fixture.agreed()
        page = fixture.members[0].grain(Page, "1")

        async with asyncio.timeout(5):  # half of the time that a call has
            with pytest.raises(GrainError, match=r"CallCycleError: .*page/1.read -> book/1.lines -> page/1.name"):
                await page.read()
            assert await page.read_one() == "title"
            assert await page.name() == "page"


async def test_chain_reentrancy_allows_calling_reader():
    async with cluster_of(1, kinds=[Page.kind(call_chain_reentrancy=True), Book]) as fixture:
        async with asyncio.timeout(5):
            assert await fixture.members[0].grain(Page, "1").read() == ["page"] * 3


@pytest.mark.gate
async def test_silent_reader_expires(caller: Cluster, watcher: Watcher, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(grain_streams, "READER_TIMEOUT_S", 0.5)
    monkeypatch.setattr(stream_source, "READER_TIMEOUT_S", 0.5)
    monkeypatch.setattr(grain_streams, "PAUSE_MAX_S", 0.0)
    numbers = caller.grain(Feed, "f").numbers(100_000)
    assert await anext(numbers) == 0
    await until(lambda: watcher.events == ["closed"])

    with pytest.raises(StreamLostError):
        async for _ in numbers:
            pass


@pytest.mark.slow
async def test_cancelled_first_read_does_not_expire_reader(caller: Cluster, monkeypatch: pytest.MonkeyPatch):
    signs = []
    send_keepalives = grain_streams._send_keepalives
    monkeypatch.setattr(grain_streams, "READER_TIMEOUT_S", 0.5)
    monkeypatch.setattr(stream_source, "READER_TIMEOUT_S", 0.5)
    monkeypatch.setattr(grain_streams, "_send_keepalives", lambda reader: signs.append(send_keepalives(reader)))
    numbers = caller.grain(Feed, "f").numbers(1000)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await anext(numbers)

    await until(lambda: len(signs) > 8)  # twice the time for which the grain waits for a sign

    assert [number async for number in numbers] == list(range(1000))


async def test_invalid_arguments_fail_before_streaming(caller: Cluster):
    with pytest.raises(TypeError):
        caller.grain(Feed, "f").numbers()  # type: ignore[call-arg]


@dataclass
class Row:
    number: int

    def __post_init__(self) -> None:
        if self.number < 0:
            raise ValueError("no row has a negative number")


class Export(Grain):
    async def after_a_failed_task(self) -> AsyncIterator[int]:
        async def fail() -> None:
            raise ValueError("one source is away")

        yield 0
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        yield 1
        yield 2

    async def cancelled(self) -> AsyncIterator[int]:
        yield 0
        task: Any = asyncio.current_task()
        task.cancel()
        await asyncio.sleep(0)
        yield 1

    async def rows(self) -> AsyncIterator[Row]:
        wrong = Row(0)
        wrong.number = -1
        yield wrong
        yield Row(1)


async def test_survives_handled_task_group_error():
    async with cluster_of(1, kinds=[Export]) as fixture:
        assert [number async for number in fixture.members[0].grain(Export, "1").after_a_failed_task()] == [0, 1, 2]


async def test_cancelled_stream_is_not_complete():
    async with cluster_of(1, kinds=[Export]) as fixture:
        numbers = fixture.members[0].grain(Export, "1").cancelled()
        assert await anext(numbers) == 0

        with pytest.raises(StreamLostError):
            await anext(numbers)


async def test_undecodable_item_ends_stream():
    async with cluster_of(1, kinds=[Export]) as fixture:
        rows = fixture.members[0].grain(Export, "1").rows()
        with pytest.raises(SerializationError):
            await anext(rows)

        with pytest.raises(StreamLostError):
            await anext(rows)


async def test_cleanup_error_is_logged_after_reader_exits():
    class Meter(Grain):
        async def readings(self) -> AsyncIterator[int]:
            try:
                while True:
                    yield 1
            finally:
                raise GrainError("card refused")

    async with cluster_of(1, kinds=[Meter]) as fixture:
        with capture_logs() as logs:
            async with aclosing(fixture.members[0].grain(Meter, "1").readings()) as readings:
                await anext(readings)

            await until(lambda: any(line["event"] == "grain method failed" for line in logs))
