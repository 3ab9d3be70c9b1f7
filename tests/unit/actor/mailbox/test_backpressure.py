"""Wait queues for calls under backpressure: ordering, limits and timeout errors."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from dbgrains.actor.mailbox.backpressure import FullQueue, WaitingLine
from dbgrains.actor.system import ActorSystem
from dbgrains.actor.timer_wheel import EXPIRED_PER_STEP
from dbgrains.config import WaitingLineConfig
from dbgrains.errors import OverloadedError, QueueTimeoutError
from dbgrains.testing import virtual_clock
from dbgrains.testing.virtual_clock import VirtualClock


class BlockedQueue:
    """A line before a queue that stays full until the test takes calls out, in virtual time."""

    def __init__(self, **config: int) -> None:
        self.system = ActorSystem(clock=VirtualClock())
        self.system.waiting_lines.config = WaitingLineConfig(**config)
        self.refused: dict[str, tuple[float, OverloadedError]] = {}
        self.line: WaitingLine[str] = WaitingLine(
            self.system.waiting_lines, self.refuse, lambda: FullQueue("the queue", "3 messages")
        )

    def refuse(self, call: str, error: OverloadedError) -> None:
        self.refused[call] = self.system.now(), error


def run_with_queue(scenario: Callable[[BlockedQueue], Awaitable[None]], **config: int) -> None:
    async def stage() -> None:
        queue = BlockedQueue(**config)
        await scenario(queue)
        assert queue.system.waiting_lines.count == len(queue.line)
        await queue.system.shutdown()

    virtual_clock.run(stage())


def test_calls_leave_in_fifo_order():
    async def scenario(queue: BlockedQueue) -> None:
        for call in "abc":
            queue.line.add(call, until=10.0)

        assert [queue.line.next() for _ in range(4)] == ["a", "b", "c", None]

    run_with_queue(scenario)


def test_rejection_names_full_queue_and_wait_time():
    async def scenario(queue: BlockedQueue) -> None:
        await asyncio.sleep(5)
        for call, until in [("late", 35.0), ("soon", 6.0), ("at once", 5.01), ("patient", None)]:
            queue.line.add(call, until=until)
        await asyncio.sleep(60)

        assert list(queue.refused) == ["at once", "soon", "late"]
        for call, until in [("soon", 6.0), ("late", 35.0)]:
            at, error = queue.refused[call]
            assert until - 0.36 <= at < until
            assert isinstance(error, QueueTimeoutError)
            assert error.waited_s == pytest.approx(at - 5)
            assert str(error).startswith(f"the queue was full (3 messages) for the {at - 5:.3g} s that this call could")
        assert queue.line.next() == "patient"

    run_with_queue(scenario)


@pytest.mark.parametrize("timeout_s", [0.2, 0.5])
def test_short_timeout_is_rejected_before_deadline(timeout_s: float):
    async def scenario(queue: BlockedQueue) -> None:
        deadlines = {}
        for call in map(str, range(50)):
            await asyncio.sleep(0.047)
            deadlines[call] = queue.system.now() + timeout_s
            queue.line.add(call, until=deadlines[call])
        await asyncio.sleep(1)

        assert [call for call, until in deadlines.items() if queue.refused[call][0] >= until] == []

    run_with_queue(scenario)


def test_calls_beyond_total_limit_fail_fast():
    async def scenario(queue: BlockedQueue) -> None:
        for number in range(3):
            queue.line.add(f"{number}", until=10.0, size=40)
        queue.line.add("small", until=10.0)
        queue.line.add("one too many", until=10.0)

        assert list(queue.refused) == ["2", "one too many"]
        assert all(at == 0.0 and error.is_final for at, error in queue.refused.values())
        assert "3 calls with 80 bytes" in str(queue.refused["one too many"][1])
        assert [queue.line.next() for _ in range(3)] == ["0", "1", "small"]
        assert queue.system.waiting_lines.bytes == 0

    run_with_queue(scenario, count_max=3, bytes_max=100)


def test_future_signals_capacity_and_is_cancellable():
    async def scenario(queue: BlockedQueue) -> None:
        loop = asyncio.get_running_loop()
        gone, room, late = loop.create_future(), loop.create_future(), loop.create_future()
        queue.line.add("gone", until=10.0, admitted=gone)
        queue.line.add("room", until=10.0, admitted=room)
        queue.line.add("late", until=10.0, admitted=late)
        gone.cancel()

        assert queue.line.next() == "room"
        assert room.done()
        with pytest.raises(QueueTimeoutError):
            await late
        assert not queue.refused

    run_with_queue(scenario)


def test_mass_expiry_is_sliced_and_leaks_nothing():
    async def scenario(queue: BlockedQueue) -> None:
        after_a_step: list[int] = []
        first = asyncio.get_running_loop().create_future()
        first.add_done_callback(lambda _: after_a_step.append(len(queue.refused)))
        queue.line.add("patient", until=None)
        queue.line.add("first", until=1.0, admitted=first)
        for number in range(3 * EXPIRED_PER_STEP):
            queue.line.add(f"{number}", until=1.0)
        await asyncio.sleep(2)

        assert after_a_step == [EXPIRED_PER_STEP - 1]
        assert len(queue.refused) == 3 * EXPIRED_PER_STEP
        assert isinstance(first.exception(), QueueTimeoutError)
        assert len(queue.line._entries) < EXPIRED_PER_STEP
        assert queue.line.next() == "patient"

    run_with_queue(scenario)
