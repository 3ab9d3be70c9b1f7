"""The virtual clock skips idle time, runs deterministically, and raises on a deadlock."""

import asyncio
import time

import pytest

from dbgrains.testing import virtual_clock
from dbgrains.testing.virtual_clock import DeadlockError, VirtualClock


def test_hour_passes_instantly():
    async def scenario() -> float:
        await asyncio.sleep(3600)
        return asyncio.get_running_loop().time()

    assert virtual_clock.run(scenario()) == 3600


def test_time_advances_only_when_idle():
    async def scenario() -> float:
        for _ in range(1000):
            await asyncio.sleep(0)
        return asyncio.get_running_loop().time()

    assert virtual_clock.run(scenario()) == 0


def test_timers_fire_exactly_in_order():
    async def scenario() -> list[tuple[float, int]]:
        loop = asyncio.get_running_loop()
        fired: list[tuple[float, int]] = []
        for delay in (3, 1, 2, 1):
            loop.call_later(delay, lambda delay=delay: fired.append((loop.time(), delay)))
        await asyncio.sleep(10)
        return fired

    assert virtual_clock.run(scenario()) == [(1, 1), (1, 1), (2, 2), (3, 3)]


def test_timeouts_and_queues_work():
    async def scenario() -> str:
        queue: asyncio.Queue[str] = asyncio.Queue()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await queue.get()
        asyncio.get_running_loop().call_later(1, queue.put_nowait, "here")
        return await queue.get()

    assert virtual_clock.run(scenario()) == "here"


def test_runs_are_deterministic():
    async def scenario() -> list[str]:
        trace: list[str] = []

        async def walk(name: str, step_s: float) -> None:
            for n in range(20):
                await asyncio.sleep(step_s)
                trace.append(f"{name}{n}@{asyncio.get_running_loop().time():.6f}")

        await asyncio.gather(walk("a", 0.3), walk("b", 0.1), walk("c", 0.2))
        return trace

    assert virtual_clock.run(scenario()) == virtual_clock.run(scenario())


def test_deadlock_reports_location():
    async def wait_for_godot() -> None:
        await asyncio.get_running_loop().create_future()

    async def scenario() -> None:
        await asyncio.sleep(7)
        await wait_for_godot()

    with pytest.raises(DeadlockError, match=r"stuck at 7.000000 s(.|\n)*scenario"):
        virtual_clock.run(scenario())


def test_threads_are_unavailable():
    async def scenario() -> None:
        await asyncio.to_thread(time.sleep, 1)

    with pytest.raises(RuntimeError, match="there are none in virtual time"):
        virtual_clock.run(scenario())


def test_leftover_tasks_are_cancelled():
    ended: list[str] = []

    async def forever() -> None:
        try:
            await asyncio.sleep(1e6)
        finally:
            ended.append("cancelled")

    async def scenario() -> None:
        tasks.append(asyncio.create_task(forever()))
        await asyncio.sleep(1)

    tasks: list[asyncio.Task[None]] = []
    virtual_clock.run(scenario())

    assert ended == ["cancelled"]


def test_machines_have_separate_clocks():
    async def scenario() -> tuple[float, float, float]:
        slow = VirtualClock(rate=0.5, offset_s=100)
        await asyncio.sleep(10)
        return slow.now(), slow.boottime(), VirtualClock().boottime()

    assert virtual_clock.run(scenario()) == (10, 105, 10)


def test_time_can_jump_without_running():
    async def scenario() -> list[float]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, virtual_clock.VirtualEventLoop)
        fired: list[float] = []
        loop.call_later(1, lambda: fired.append(loop.time()))
        loop.pass_time(60)  # the process was paused
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return fired

    assert virtual_clock.run(scenario()) == [60]
