"""Processes in virtual time: each has its own clock, can be paused, and can crash between two instructions."""

import asyncio
from collections.abc import Iterator

import pytest

from dbgrains.testing.simulation.timeline import ProcessCrashedError, Timeline, running_process
from dbgrains.testing.virtual_clock import DeadlockError


@pytest.fixture
def timeline() -> Iterator[Timeline]:
    timeline = Timeline()
    yield timeline
    timeline.close()


async def ticks(times: list[float], every_s: float = 1.0) -> None:
    loop = asyncio.get_running_loop()
    while True:
        await asyncio.sleep(every_s)
        times.append(round(loop.time(), 6))


def test_time_advances_instantly_everywhere(timeline: Timeline):
    one, two = timeline.process("one"), timeline.process("two")
    times: list[float] = []
    two.spawn(ticks(times, 600))

    timeline.run(one, asyncio.sleep(3600))

    assert times[:5] == [600, 1200, 1800, 2400, 3000]
    assert timeline.now == 3600


def test_slow_clock_makes_timers_late(timeline: Timeline):
    one, slow = timeline.process("one"), timeline.process("slow", rate=0.5, offset_s=100)
    times: list[float] = []
    slow.spawn(ticks(times))

    timeline.run(one, asyncio.sleep(5))

    assert times == [101, 102]
    assert slow.local_now == 102.5
    assert slow.true_time(103) == 6


def test_rate_change_does_not_jump_clock(timeline: Timeline):
    one = timeline.process("one", rate=0.5, offset_s=7)

    async def scenario() -> None:
        await asyncio.sleep(1)
        before = one.local_now
        one.change_rate(2.0)
        assert one.local_now == pytest.approx(before)
        await asyncio.sleep(2)

    timeline.run(one, scenario())

    assert timeline.now == pytest.approx(3)


def test_paused_process_runs_nothing(timeline: Timeline):
    one, two = timeline.process("one"), timeline.process("two")
    times: list[float] = []
    two.spawn(ticks(times))

    async def scenario() -> None:
        await asyncio.sleep(1.5)
        two.pause(3)
        await asyncio.sleep(2.9)
        assert times == [1]
        await asyncio.sleep(2)

    timeline.run(one, scenario())

    assert times == [1, 4.5, 5.5]


def test_overlapping_pauses_end_with_last(timeline: Timeline):
    one, two = timeline.process("one"), timeline.process("two")

    async def scenario() -> None:
        two.pause(5)
        two.pause(1)
        await asyncio.sleep(2)
        assert two.is_paused
        await asyncio.sleep(3.1)
        assert not two.is_paused

    timeline.run(one, scenario())


def test_crash_skips_finally_blocks(timeline: Timeline):
    one, two = timeline.process("one"), timeline.process("two")
    seen: list[str] = []

    async def work() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            seen.append("cleaned up")

    async def scenario() -> None:
        two.spawn(work())
        await asyncio.sleep(1)
        two.crash()
        await asyncio.sleep(100)
        assert seen == []

    timeline.run(one, scenario())


def test_crash_fails_waiters(timeline: Timeline):
    one, two = timeline.process("one"), timeline.process("two")

    async def scenario() -> None:
        timeline.after(1, two.crash)
        with pytest.raises(ProcessCrashedError):
            await two.run(asyncio.sleep(10))
        with pytest.raises(ProcessCrashedError):
            await two.run(asyncio.sleep(10))

    timeline.run(one, scenario())


def test_work_runs_in_target_process(timeline: Timeline):
    one, two = timeline.process("one"), timeline.process("two")

    async def name() -> str:
        await asyncio.sleep(1)
        return running_process().name

    async def fails() -> None:
        raise ValueError("no")

    async def scenario() -> str:
        with pytest.raises(ValueError, match="no"):
            await two.run(fails())
        return await two.run(name())

    assert timeline.run(one, scenario()) == "two"


def test_unretrieved_exception_is_recorded(timeline: Timeline):
    one = timeline.process("one")

    async def scenario() -> None:
        asyncio.get_running_loop().call_soon(lambda: 1 / 0)
        await asyncio.sleep(0)

    timeline.run(one, scenario())

    assert len(one.errors) == 1
    assert "ZeroDivisionError" in one.errors[0]


def test_deadlock_is_detected(timeline: Timeline):
    one = timeline.process("one")

    async def scenario() -> None:
        await asyncio.get_running_loop().create_future()

    with pytest.raises(DeadlockError, match=r"one: .*scenario"):
        timeline.run(one, scenario())


def test_livelock_is_detected(timeline: Timeline):
    one = timeline.process("one")

    async def scenario() -> None:
        while True:
            await asyncio.sleep(0)

    with pytest.raises(DeadlockError, match="time stands still"):
        timeline.run(one, scenario())


def test_task_set_order_is_deterministic():
    def order() -> list[str]:
        timeline = Timeline()
        process = timeline.process("one")

        async def scenario() -> list[str]:
            tasks = {asyncio.create_task(asyncio.sleep(1), name=f"{n}") for n in range(50)}
            return [task.get_name() for task in tasks]

        try:
            return timeline.run(process, scenario())
        finally:
            timeline.close()

    keep = [object() for _ in range(1000)]

    assert order() == order()
    assert len(keep) == 1000


async def test_runs_inside_async_test(timeline: Timeline):
    around = asyncio.get_running_loop()

    timeline.run(timeline.process("one"), asyncio.sleep(3600))

    assert asyncio.get_running_loop() is around


def test_no_current_process_outside_simulation():
    async def ask() -> None:
        running_process()

    with pytest.raises(RuntimeError, match="outside of the simulation"):
        asyncio.run(ask())
