"""Wait queues for calls under backpressure: ordering, limits and timeout errors."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from dbgrains.actor.future import EXPIRED_PER_STEP
from dbgrains.actor.mailbox.backpressure import FullQueue, WaitingLine
from dbgrains.actor.system import ActorSystem
from dbgrains.config import WaitingLineConfig
from dbgrains.errors import OverloadedError, QueueTimeoutError
from dbgrains.testing import virtual_clock


class Scene:
    """A line before a queue that stays full until the test takes calls out, in virtual time."""

    def __init__(self, **config: int) -> None:
        self.system = ActorSystem(clock=virtual_clock.VirtualClock())
        self.system.waiting_lines.config = WaitingLineConfig(**config)
        self.refused: dict[str, tuple[float, OverloadedError]] = {}
        self.line: WaitingLine[str] = WaitingLine(
            self.system.waiting_lines, self.refuse, lambda: FullQueue("the queue", "3 messages")
        )

    def refuse(self, call: str, error: OverloadedError) -> None:
        self.refused[call] = self.system.now(), error


def play(story: Callable[[Scene], Awaitable[None]], **config: int) -> None:
    async def stage() -> None:
        scene = Scene(**config)
        await story(scene)
        assert scene.system.waiting_lines.count == len(scene.line)
        await scene.system.shutdown()

    virtual_clock.run(stage())


def test_calls_leave_in_fifo_order():
    async def story(scene: Scene) -> None:
        for call in "abc":
            scene.line.add(call, until=10.0)

        assert [scene.line.next() for _ in range(4)] == ["a", "b", "c", None]

    play(story)


def test_rejection_names_full_queue_and_wait_time():
    async def story(scene: Scene) -> None:
        await asyncio.sleep(5)
        for call, until in [("late", 35.0), ("soon", 6.0), ("at once", 5.01), ("patient", None)]:
            scene.line.add(call, until=until)
        await asyncio.sleep(60)

        assert list(scene.refused) == ["at once", "soon", "late"]
        for call, until in [("soon", 6.0), ("late", 35.0)]:
            at, error = scene.refused[call]
            assert until - 0.36 <= at < until
            assert isinstance(error, QueueTimeoutError)
            assert error.waited_s == pytest.approx(at - 5)
            assert str(error).startswith(f"the queue was full (3 messages) for the {at - 5:.3g} s that this call could")
        assert scene.line.next() == "patient"

    play(story)


@pytest.mark.parametrize("timeout_s", [0.2, 0.5])
def test_short_timeout_is_rejected_before_deadline(timeout_s: float):
    async def story(scene: Scene) -> None:
        deadlines = {}
        for call in map(str, range(50)):
            await asyncio.sleep(0.047)
            deadlines[call] = scene.system.now() + timeout_s
            scene.line.add(call, until=deadlines[call])
        await asyncio.sleep(1)

        assert [call for call, until in deadlines.items() if scene.refused[call][0] >= until] == []

    play(story)


def test_calls_beyond_total_limit_fail_fast():
    async def story(scene: Scene) -> None:
        for number in range(3):
            scene.line.add(f"{number}", until=10.0, size=40)
        scene.line.add("small", until=10.0)
        scene.line.add("one too many", until=10.0)

        assert list(scene.refused) == ["2", "one too many"]
        assert all(at == 0.0 and error.is_final for at, error in scene.refused.values())
        assert "3 calls with 80 bytes" in str(scene.refused["one too many"][1])
        assert [scene.line.next() for _ in range(3)] == ["0", "1", "small"]
        assert scene.system.waiting_lines.bytes == 0

    play(story, count_max=3, bytes_max=100)


def test_future_signals_capacity_and_is_cancellable():
    async def story(scene: Scene) -> None:
        loop = asyncio.get_running_loop()
        gone, room, late = loop.create_future(), loop.create_future(), loop.create_future()
        scene.line.add("gone", until=10.0, admitted=gone)
        scene.line.add("room", until=10.0, admitted=room)
        scene.line.add("late", until=10.0, admitted=late)
        gone.cancel()

        assert scene.line.next() == "room"
        assert room.done()
        with pytest.raises(QueueTimeoutError):
            await late
        assert not scene.refused

    play(story)


def test_mass_expiry_is_sliced_and_leaks_nothing():
    async def story(scene: Scene) -> None:
        after_a_step: list[int] = []
        first = asyncio.get_running_loop().create_future()
        first.add_done_callback(lambda _: after_a_step.append(len(scene.refused)))
        scene.line.add("patient", until=None)
        scene.line.add("first", until=1.0, admitted=first)
        for number in range(3 * EXPIRED_PER_STEP):
            scene.line.add(f"{number}", until=1.0)
        await asyncio.sleep(2)

        assert after_a_step == [EXPIRED_PER_STEP - 1]
        assert len(scene.refused) == 3 * EXPIRED_PER_STEP
        assert isinstance(first.exception(), QueueTimeoutError)
        assert len(scene.line._entries) < EXPIRED_PER_STEP
        assert scene.line.next() == "patient"

    play(story)
