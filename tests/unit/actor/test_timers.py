"""Timers and receive timeouts fire once per interval, and stop with their actor."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.fence import Fence
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.messages import Lifecycle, NotInfluenceReceiveTimeout, ReceiveTimeout
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.system import ActorSystem
from dbgrains.actor.timers import Timers
from dbgrains.errors import ActorFailedError, ConfigError, StoppedError
from tests.support.waiting import until
from tests.unit.support.actors import cell_of, in_virtual_time


class Ticking:
    """Runs `on_start` with its context, and writes down everything that is no lifecycle message."""

    def __init__(self, on_start: Any = None) -> None:
        self.on_start = on_start
        self.seen: list[Any] = []
        self.timers: Timers | None = None

    def receive(self, context: Context) -> object:
        message = context.message
        if type(message).__name__ == "Started" and self.on_start is not None:
            self.on_start(context)
        if not isinstance(message, Lifecycle) or isinstance(message, ReceiveTimeout):
            self.seen.append(message)
        if message == "timers":
            self.timers = context.timers
        if message == "fail":
            raise ValueError
        return message


def spawn(system: ActorSystem, on_start: Any = None) -> tuple[Ticking, PID]:
    actor = Ticking(on_start)
    return actor, system.root.spawn(Props.from_producer(lambda: actor))


def test_one_shot_timer_fires_once() -> None:
    async def scenario(system: ActorSystem) -> None:
        actor, _ = spawn(system, lambda context: context.timers.send_once(0.02, context.self, "later"))
        await asyncio.sleep(0)
        assert actor.seen == []
        await until(lambda: actor.seen == ["later"])

    in_virtual_time(scenario)


def test_recurring_timer_fires_until_cancelled() -> None:
    async def scenario(system: ActorSystem) -> None:
        timers: list[Any] = []
        actor, pid = spawn(
            system, lambda context: timers.append(context.timers.send_repeatedly(0.005, context.self, "tick"))
        )
        await until(lambda: len(actor.seen) >= 3)
        timers[0].cancel()
        await system.root.request_async(pid, "settle")
        count = len(actor.seen)
        await asyncio.sleep(1.0)

        assert len(actor.seen) == count
        assert not timers[0].is_active

    in_virtual_time(scenario)


@pytest.mark.parametrize("end", ["stop", "restart"])
def test_timers_stop_with_actor(end: str) -> None:
    async def scenario(system: ActorSystem) -> None:
        target, target_pid = spawn(system)
        started: list[Any] = []

        def once(context: Context) -> None:
            if not started:
                started.append(context.timers)
                context.timers.send_repeatedly(0.01, target_pid, "tick", delay_s=0.0)

        _, pid = spawn(system, once)
        await until(lambda: "tick" in target.seen)
        if end == "stop":
            await system.root.stop_and_wait(pid)
        else:
            with pytest.raises(ActorFailedError):
                await system.root.request_async(pid, "fail")
            await system.root.request_async(pid, "settle")
        target.seen.clear()
        await asyncio.sleep(1.0)

        assert target.seen == []
        with pytest.raises(StoppedError):
            started[0].send_once(0.0, target_pid, "from the grave")

    in_virtual_time(scenario)


def test_late_timer_skips_ticks_without_drift() -> None:
    async def scenario(system: ActorSystem) -> None:
        loop: Any = asyncio.get_running_loop()
        began_at = loop.time()
        sent_at: list[float] = []
        pid = system.root.spawn(
            Props.from_function(lambda _: sent_at.append(round(loop.time() - began_at, 1)), messages_only=True)
        )
        system.root.timers.send_repeatedly(1.0, pid, "tick")
        loop.pass_time(1.4)
        await until(lambda: len(sent_at) == 2)
        loop.pass_time(3.5)
        await until(lambda: len(sent_at) == 4)

        assert sent_at == [1.4, 2.0, 5.5, 6.0]

    in_virtual_time(scenario)


async def test_timer_request_responds_to_owner(system: ActorSystem) -> None:
    _, target = spawn(system)
    actor, _ = spawn(system, lambda context: context.timers.request_once(0.0, target, "question"))
    await until(lambda: actor.seen == ["question"])
    other, pid = spawn(system, lambda context: context.timers.request_repeatedly(0.005, target, "again"))
    await until(lambda: len(other.seen) >= 2)
    await system.root.stop_and_wait(pid)


def test_timer_skips_ticks_while_fenced() -> None:
    async def scenario(system: ActorSystem) -> None:
        target, target_pid = spawn(system)
        _, pid = spawn(system, lambda context: context.timers.send_repeatedly(0.005, target_pid, "tick"))
        await until(lambda: target.seen)
        fence = Fence(lambda: 0.0)
        cell_of(system, pid).change_fence(fence)
        target.seen.clear()
        await asyncio.sleep(1.0)
        assert target.seen == []
        fence.extend(1.0)

        await until(lambda: target.seen)

    in_virtual_time(scenario)


async def test_root_timers_stop_with_system() -> None:
    system = ActorSystem()
    actor, pid = spawn(system)
    system.root.timers.send_repeatedly(0.005, pid, "tick")
    await until(lambda: actor.seen)
    timer = system.root.timers.send_once(30.0, pid, "never")
    await system.shutdown()

    assert not timer.is_active
    assert len(system.root.timers) == 0


async def test_invalid_duration_is_rejected(system: ActorSystem) -> None:
    _, pid = spawn(system)
    for delay in (-1.0, float("nan")):
        with pytest.raises(ConfigError, match="delay_s"):
            system.root.timers.send_once(delay, pid, "never")
    for interval in (0, -1.0):
        with pytest.raises(ConfigError, match="interval_s"):
            system.root.timers.send_repeatedly(interval, pid, "never")


class Quiet(NotInfluenceReceiveTimeout):
    """A message that does not count."""


def timeouts(actor: Ticking) -> int:
    return sum(isinstance(message, ReceiveTimeout) for message in actor.seen)


def test_receive_timeout_recurs_until_cancelled() -> None:
    async def scenario(system: ActorSystem) -> None:
        actor, pid = spawn(system, lambda context: context.set_receive_timeout(0.02))
        await until(lambda: timeouts(actor) >= 2)
        cell_of(system, pid).cancel_receive_timeout()
        count = timeouts(actor)
        await asyncio.sleep(1.0)

        assert timeouts(actor) == count

    in_virtual_time(scenario)


def test_message_resets_receive_timeout() -> None:
    async def scenario(system: ActorSystem) -> None:
        actor, pid = spawn(system, lambda context: context.set_receive_timeout(8.0))
        for _ in range(20):
            assert await system.root.request_async(pid, "busy") == "busy"
            await asyncio.sleep(5.0)
        assert timeouts(actor) == 0

        await asyncio.sleep(5.0)
        assert timeouts(actor) == 1

    in_virtual_time(scenario)


async def test_exempt_message_keeps_receive_timeout(system: ActorSystem) -> None:
    actor, pid = spawn(system, lambda context: context.set_receive_timeout(0.05))

    async def told() -> bool:
        await system.root.request_async(pid, Quiet())
        return timeouts(actor) > 0

    await until(told)


def test_waiting_turn_is_not_idle() -> None:
    async def scenario(system: ActorSystem) -> None:
        seen: list[str] = []
        go = asyncio.Event()

        async def receive(context: Context) -> object:
            seen.append(type(context.message).__name__)
            if context.message == "wait":
                context.set_receive_timeout(0.02)
                await go.wait()
            return 1

        pid = system.root.spawn(Props.from_function(receive))
        request = system.root.request_future(pid, "wait")
        await asyncio.sleep(1.0)
        assert "ReceiveTimeout" not in seen
        go.set()
        await request
        await until(lambda: "ReceiveTimeout" in seen)

    in_virtual_time(scenario)


def test_receive_timeout_starts_after_turn() -> None:
    async def scenario(system: ActorSystem) -> None:
        timeouts: list[float] = []

        async def receive(context: Context) -> object:
            if isinstance(context.message, ReceiveTimeout):
                timeouts.append(system.clock.now())
                return None
            context.set_receive_timeout(10.0)
            await asyncio.sleep(8.0)
            return system.clock.now()

        pid = system.root.spawn(Props.from_function(receive, messages_only=True))
        ended = await system.root.request_async(pid, "work", 60.0)
        await until(lambda: timeouts)

        assert timeouts == [pytest.approx(ended + 10.0, abs=0.1)]

    in_virtual_time(scenario)


async def test_actor_can_stop_when_idle(system: ActorSystem) -> None:
    def receive(context: Context) -> object:
        if type(context.message).__name__ == "Started":
            context.set_receive_timeout(0.02)
        if isinstance(context.message, ReceiveTimeout):
            context.poison(context.self)
        return 1

    pid = system.root.spawn(Props.from_function(receive))
    await until(lambda: system.registry.get(pid.id) is None)


@pytest.mark.parametrize("seconds", [0, -1.0, "1"])
async def test_invalid_receive_timeout_is_rejected(system: ActorSystem, seconds: Any) -> None:
    def receive(context: Context) -> object:
        if context.message == "go":
            context.set_receive_timeout(seconds)
        return 1

    with pytest.raises(ActorFailedError, match="receive timeout"):
        await system.root.request_async(system.root.spawn(Props.from_function(receive)), "go")


async def test_full_mailbox_keeps_self_sends_and_skips_ticks(system: ActorSystem) -> None:
    seen: list[object] = []

    async def busy(context: Context) -> None:
        if context.message == "begin":
            for number in range(5):
                context.send(context.self, number)
            beat = context.timers.send_repeatedly(0.001, context.self, "beat")
            last = context.timers.send_once(0.01, context.self, "once")
            await until(lambda: not last.is_active)
            beat.cancel()
        elif not isinstance(context.message, Lifecycle):
            seen.append(context.message)

    system.root.send(system.root.spawn(Props.from_function(busy).with_mailbox(bounded(2, "wait"))), "begin")

    await until(lambda: "once" in seen)
    assert seen == [0, 1, 2, 3, 4, "once"]


async def test_root_timer_with_headers_stops_with_system() -> None:
    async with ActorSystem() as system:
        timer = system.root.with_headers({"tenant": "a"}).timers.send_repeatedly(0.001, system.pid_of("nobody"), 1)

    await until(lambda: not timer.is_active)
