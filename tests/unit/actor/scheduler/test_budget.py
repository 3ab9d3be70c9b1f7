"""Long-running work is time-sliced so that it does not block the event loop."""

import asyncio
import functools
import itertools
from collections.abc import Iterator
from time import thread_time

import pytest

from dbgrains.actor.scheduler.budget import Slices
from dbgrains.actor.system import ActorSystem
from dbgrains.concurrency.time_slice import SLICE_S


def _work_for(seconds: float) -> None:
    until = thread_time() + seconds
    while thread_time() < until:
        pass


@pytest.fixture
def slices() -> Slices:
    return Slices(ActorSystem().time_budget)


@pytest.mark.gate
async def test_event_loop_runs_after_each_slice(slices: Slices):
    done: list[int] = []
    done_before: list[int] = []

    def piece(number: int) -> None:
        _work_for(0.001)
        done.append(number)

    for number in range(50):
        slices.add(functools.partial(piece, number))
    while len(done) < 50:
        before = len(done)
        await asyncio.sleep(0)
        done_before.append(len(done) - before)

    assert done == list(range(50))
    assert max(done_before) <= SLICE_S / 0.001 + 1


async def test_requeued_work_goes_last(slices: Slices):
    order: list[str] = []

    def long(left: int) -> None:
        order.append("long")
        if left:
            slices.add(functools.partial(long, left - 1))

    slices.add(functools.partial(long, 2))
    slices.add(functools.partial(order.append, "short"))
    while len(order) < 4:
        await asyncio.sleep(0)

    assert order == ["long", "short", "long", "long"]


async def test_queues_share_slice_fairly():
    system = ActorSystem()
    topics, links = Slices(system.time_budget), Slices(system.time_budget)
    done: list[str] = []
    done_before: list[int] = []

    def piece(name: str) -> None:
        _work_for(0.001)
        done.append(name)

    for slices, name in ((topics, "topic"), (links, "link")):
        for _ in range(20):
            slices.add(functools.partial(piece, name))
    while len(done) < 40:
        before = len(done)
        await asyncio.sleep(0)
        done_before.append(len(done) - before)

    assert done == ["topic", "link"] * 20
    assert max(done_before) <= SLICE_S / 0.001 + 1


async def test_closed_queue_does_not_affect_others():
    system = ActorSystem()
    ended, going_on = Slices(system.time_budget), Slices(system.time_budget)
    done: list[str] = []
    ended.add(functools.partial(done.append, "never"))
    going_on.add(functools.partial(done.append, "first"))
    going_on.add(functools.partial(done.append, "second"))

    ended.close()
    while len(done) < 2:
        await asyncio.sleep(0)
    ended.add(functools.partial(done.append, "again"))
    while len(done) < 3:
        await asyncio.sleep(0)

    assert done == ["first", "second", "again"]


def test_queue_resumes_in_next_event_loop():
    system = ActorSystem()
    done: list[str] = []

    async def first() -> Slices:
        system.begin_here()
        slices = Slices(system.time_budget)
        slices.add(functools.partial(done.append, "lost with its loop"))
        return slices

    async def second() -> None:
        system.begin_here()
        slices.add(functools.partial(done.append, "done"))
        while not done:
            await asyncio.sleep(0)

    slices = asyncio.run(first())
    done.clear()
    asyncio.run(second())

    assert done == ["done"]


@pytest.mark.gate
async def test_burst_of_callers_is_spread_in_order(slices: Slices):
    begun: list[int] = []
    begun_before: list[int] = []

    async def call(number: int) -> None:
        if not slices.has_capacity():
            await slices.wait_for_capacity()
        _work_for(0.0001)
        begun.append(number)

    calls = asyncio.gather(*(call(number) for number in range(1000)))
    while not calls.done():
        before = len(begun)
        await asyncio.sleep(0)
        begun_before.append(len(begun) - before)

    assert begun == list(range(1000))
    assert max(begun_before) <= 100


async def test_cancelled_waiter_does_not_block(slices: Slices):
    async def call() -> None:
        if not slices.has_capacity():
            await slices.wait_for_capacity()

    calls = [asyncio.create_task(call()) for _ in range(200)]
    await asyncio.sleep(0)
    for task in calls[100:150]:
        task.cancel()

    await asyncio.wait(calls)

    assert [number for number, task in enumerate(calls) if task.cancelled()] == list(range(100, 150))


async def test_failing_item_does_not_stop_others(slices: Slices):
    reported: list[BaseException] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: reported.append(context["exception"]))
    ran: list[str] = []

    slices.add(lambda: 1 // 0)
    slices.add(functools.partial(ran.append, "next"))
    while not ran:
        await asyncio.sleep(0)

    assert isinstance(reported[0], ZeroDivisionError)


@pytest.mark.gate
async def test_long_loop_spans_iterations(slices: Slices):
    done: list[int] = []
    done_before: list[int] = []

    def work() -> Iterator[None]:
        for number in range(50):
            _work_for(0.001)
            done.append(number)
            yield

    ended = slices.spread(work())
    while not ended.done():
        before = len(done)
        await asyncio.sleep(0)
        done_before.append(len(done) - before)

    assert done == list(range(50))
    assert max(done_before) <= SLICE_S / 0.001 + 1


async def test_spread_loop_reports_error(slices: Slices):
    def work() -> Iterator[None]:
        yield
        raise ValueError("no more")

    with pytest.raises(ValueError, match="no more"):
        await slices.spread(work())


async def test_close_releases_spread_loop_waiters(slices: Slices):
    ended = slices.spread(itertools.repeat(None))

    slices.close()

    with pytest.raises(asyncio.CancelledError):
        await ended
