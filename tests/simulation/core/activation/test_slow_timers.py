"""Recurring timers whose ticks are due faster than their grain handles them."""

from __future__ import annotations

import asyncio

import pytest

from dbgrains import ClusterKind, ConfigError, Grain, Props, Started
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from tests.support.simulation import plain_stage, run_on_member


class Meter(Grain):
    tick_s = 0.0

    async def start(self, names: str = "a", skip_late: bool = False) -> None:
        self.seen: list[str] = []
        timers = self.context.timers
        self.timers = [timers.send_repeatedly(1, self.context.self, name, skip_late=skip_late) for name in names]

    async def on_receive(self, name: str) -> None:
        self.seen.append(name)
        await asyncio.sleep(self.tick_s)

    async def slow_down(self, tick_s: float) -> None:
        self.tick_s = tick_s

    async def block(self, duration_s: float, then_cancel: bool = False) -> None:
        await asyncio.sleep(duration_s)
        if then_cancel:
            self.timers[0].cancel()

    async def read(self) -> str:
        return "".join(self.seen)


def with_meter(scenario, **options):
    return run_on_member(
        lambda cluster: scenario(cluster.grain(Meter, "m", timeout=100)), plain_stage(Meter.kind(**options))
    )


@pytest.mark.parametrize("skip_late", [False, True])
def test_call_waits_for_two_slow_ticks_at_most(skip_late):
    async def scenario(meter):
        await meter.slow_down(3)
        await meter.start(skip_late=skip_late)
        await asyncio.sleep(60)
        called_at = asyncio.get_running_loop().time()
        await meter.read()
        return asyncio.get_running_loop().time() - called_at

    assert with_meter(scenario) < 6.1


@pytest.mark.parametrize(
    ("skip_late", "options", "count"), [(False, {}, 20), (False, {"mailbox_count_max": 8}, 8), (True, {}, 1)]
)
def test_late_ticks_follow_waiting_calls(skip_late, options, count):
    async def scenario(meter):
        await meter.start(skip_late=skip_late)
        blocked = asyncio.ensure_future(meter.block(20.2))
        await asyncio.sleep(20.1)
        seen_by_waiting_call = await meter.read()
        await blocked
        await asyncio.sleep(0.5)
        return seen_by_waiting_call, await meter.read()

    assert with_meter(scenario, **options) == ("a", "a" * count)


def test_timers_with_equal_messages_owe_their_own_ticks():
    async def scenario(meter):
        await meter.start("aab")
        await meter.block(5.2)
        await asyncio.sleep(0.5)
        return sorted(await meter.read())

    assert with_meter(scenario) == ["a"] * 10 + ["b"] * 5


def test_due_ticks_follow_calls_after_cancel():
    async def scenario(meter):
        await meter.start()
        await meter.slow_down(1)
        await meter.block(5.2, then_cancel=True)
        early = await meter.read()
        await asyncio.sleep(10)
        return early, await meter.read()

    early, late = with_meter(scenario)
    assert early in ("a", "aa")
    assert late == "aaaaa"


def ticks_after_blocking(props_of, *, is_grain=True, skip_late=False, flood=0):
    """The number of ticks that an actor has handled 8.5 s after its start. It is blocked for the first 5.2 s."""
    ticks = []

    async def receive(context):
        message = context.message
        if isinstance(message, Started):
            context.timers.send_repeatedly(1, context.self, "tick", skip_late=skip_late)
        for one in message.messages if isinstance(message, MessageBatch) else [message]:
            if one == "block":
                await asyncio.sleep(5.2)
            elif one == "tick":
                ticks.append(one)

    props = props_of(Props.from_function(receive))

    async def scenario(cluster):
        root = cluster.system.root
        pid = await cluster.get("a", "ticking") if is_grain else root.spawn(props)
        root.send(pid, "block")
        await asyncio.sleep(1.5)
        for _ in range(flood):
            root.send(pid, "other")
        await asyncio.sleep(7)
        return len(ticks)

    return run_on_member(scenario, plain_stage(ClusterKind("ticking", props)))


def test_owed_ticks_pass_batching_mailbox():
    assert ticks_after_blocking(lambda props: props.with_mailbox(batching(5))) == 8


def test_owed_ticks_pass_middleware_that_replaces_headers():
    def without_headers(context, target, envelope, send):
        send(context, target, envelope._replace(headers={}))

    assert ticks_after_blocking(lambda props: props.with_sender_middleware(without_headers)) == 8


def test_timer_continues_after_mailbox_dropped_its_tick():
    assert ticks_after_blocking(lambda props: props.with_mailbox(bounded(2, "drop_oldest")), flood=2) >= 3


@pytest.mark.parametrize(("skip_late", "count"), [(False, 8), (True, 4)])
def test_actor_can_skip_late_ticks(skip_late, count):
    assert ticks_after_blocking(lambda props: props, is_grain=False, skip_late=skip_late) == count


def test_skip_late_rejects_another_target():
    async def scenario(cluster):
        with pytest.raises(ConfigError, match=r"skip_late.*expected context\.self"):
            cluster.system.root.timers.send_repeatedly(1, await cluster.get("m", "meter"), "a", skip_late=True)

    run_on_member(scenario, plain_stage(Meter))
