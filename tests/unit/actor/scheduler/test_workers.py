"""Workers: one Task per waiting turn, and a few parked ones."""

import asyncio
from functools import partial
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.messages import Lifecycle
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler import workers
from dbgrains.actor.scheduler.inline import call_inline
from dbgrains.actor.scheduler.workers import STEP_TURNS_MAX
from dbgrains.actor.system import ActorSystem
from dbgrains.concurrency.time_slice import SLICE_S, TURNS_PER_STEP
from tests.support.waiting import until


def worker_tasks() -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.all_tasks() if task.get_name() == "dbgrains worker"]


async def test_sync_turns_need_one_worker(system: ActorSystem) -> None:
    seen: list[object] = []

    async def receive(context: Context) -> None:
        if context.message is None:
            await asyncio.sleep(0)
        seen.append(context.message)

    pids = [system.root.spawn(Props.from_function(receive)) for _ in range(100)]
    for pid in pids:
        system.root.send(pid, 1)
    await until(lambda: len(seen) == 200)

    assert len(worker_tasks()) <= 2


async def test_pool_grows_and_shrinks(system: ActorSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    parked_max = 40
    monkeypatch.setattr(workers, "PARKED_MAX", parked_max)
    go = asyncio.Event()

    async def waits(context: Context) -> object:
        if not isinstance(context.message, Lifecycle):
            await go.wait()
        return 1

    count = 3 * parked_max
    pids = [system.root.spawn(Props.from_function(waits)) for _ in range(count)]
    requests = [system.root.request_future(pid, 1) for pid in pids]
    await until(lambda: system.workers.waiting_turns == count)
    assert count <= len(worker_tasks()) <= count + 2
    go.set()
    await asyncio.gather(*requests)
    await until(lambda: len(worker_tasks()) <= parked_max + 1)


async def starts_per_iteration(system: ActorSystem, count: int, turn_s: float) -> list[int]:
    """Spawn actors whose Started turn takes `turn_s` and then waits. Count the starts in each event-loop iteration."""
    started: list[int] = []
    go = asyncio.Event()

    async def waits(number: int, context: Context) -> None:
        if not go.is_set():
            started.append(number)
            await go.wait()

    system.workers.stopwatch = lambda: len(started) * turn_s
    for number in range(count):
        system.root.spawn(Props.from_function(partial(waits, number)))
    counts: list[int] = []
    while len(started) < count:
        await asyncio.sleep(0)
        counts.append(len(started) - sum(counts))
    go.set()
    assert started == list(range(count))
    return [one for one in counts if one]


async def test_burst_starts_in_ordered_groups(system: ActorSystem) -> None:
    counts = await starts_per_iteration(system, 1 + 2 * TURNS_PER_STEP, turn_s=0.0)

    assert counts == [1, TURNS_PER_STEP, TURNS_PER_STEP]


async def test_group_shares_one_time_slice(system: ActorSystem) -> None:
    counts = await starts_per_iteration(system, 50, turn_s=0.3 * SLICE_S)

    assert max(counts) == 4


async def test_empty_system_has_no_task() -> None:
    system = ActorSystem()
    assert worker_tasks() == []
    await system.shutdown()


async def test_turn_flood_yields_to_event_loop(system: ActorSystem) -> None:
    turns = 0

    def forwards(context: Context) -> None:
        nonlocal turns
        if not isinstance(context.message, Lifecycle):
            turns += 1
            context.send(context.self, context.message)  # forever

    pid = system.root.spawn(Props.from_function(forwards))
    system.root.send(pid, "go")
    began = turns
    for _ in range(5):
        await asyncio.sleep(0)

    assert turns - began <= 6 * (STEP_TURNS_MAX + 300)
    await system.root.stop_and_wait(pid)


@pytest.mark.slow
async def test_start_flood_yields_to_event_loop(system: ActorSystem) -> None:
    starts = 0

    async def receive(context: Context) -> None:
        nonlocal starts
        starts += 1
        if not isinstance(context.message, Lifecycle):
            await asyncio.sleep(0)

    for _ in range(4 * STEP_TURNS_MAX):
        system.root.spawn(Props.from_function(receive))
    while starts == 0:
        await asyncio.sleep(0)

    assert starts <= STEP_TURNS_MAX


async def test_handler_stays_in_one_task(system: ActorSystem) -> None:
    async def receive(context: Context) -> object:
        first = asyncio.current_task()
        await asyncio.sleep(0)
        async with asyncio.timeout(1.0):
            await asyncio.sleep(0)
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(0))
        return asyncio.current_task() is first and first in worker_tasks()

    pid = system.root.spawn(Props.from_function(receive))
    me = asyncio.current_task()

    assert await system.root.request_async(pid, 1) is True
    assert await system.root.request_future(pid, 1) is True
    assert asyncio.current_task() is me


async def test_timeout_fires_before_worker_wakes(system: ActorSystem) -> None:
    async def receive(context: Context) -> object:
        if isinstance(context.message, Lifecycle):
            return None
        try:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        except TimeoutError:
            return "timed out"
        return "never"

    pid = system.root.spawn(Props.from_function(receive))
    await until(lambda: system.workers.waiting_turns == 0)

    for _ in range(5):
        assert await system.root.request_async(pid, 1) == "timed out"


@pytest.mark.inline_turns
async def test_cancellation_after_first_step_reaches_turn(system: ActorSystem) -> None:
    from dbgrains.errors import RequestCancelledError
    from tests.unit.support.actors import cell_of

    async def waits(context: Context) -> object:
        if not isinstance(context.message, Lifecycle):
            await asyncio.Event().wait()
        return 1

    pid = system.root.spawn(Props.from_function(waits))
    cell = cell_of(system, pid)
    await until(lambda: cell.is_idle)
    for _ in range(3):
        answer = call_inline(cell, "wait", None, 30.0)
        assert cell.cancel_turn(RequestCancelledError("at once"))
        try:
            await answer
        except RequestCancelledError as error:
            assert str(error) == "at once"
        await until(lambda: cell.is_idle)

    assert system.workers.waiting_turns == 0


async def test_work_survives_cancelled_worker(system: ActorSystem) -> None:
    async def receive(context: Context) -> object:
        await asyncio.sleep(0)
        return context.message

    pid = system.root.spawn(Props.from_function(receive))
    for number in range(5):
        assert await system.root.request_async(pid, number) == number
        for task in worker_tasks():
            task.cancel()

    assert await system.root.request_async(pid, "alive") == "alive"
