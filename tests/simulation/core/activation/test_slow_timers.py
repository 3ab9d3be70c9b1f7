"""Recurring timers whose ticks are due faster than their grain handles them."""

import asyncio

import pytest

from dbgrains import PID, ClusterKind, Grain, Props, Started
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from tests.support.simulation import plain_stage, run_on_member


class Meter(Grain):
    def __init__(self) -> None:
        self.tick_s = 0.0
        self.seen: list[str] = []

    async def start(self, names: str = "a") -> None:
        timers = self.context.timers
        self.timers = [timers.send_repeatedly(1, self.context.self, name) for name in names]

    async def on_receive(self, name: str) -> None:
        self.seen.append(name)
        await asyncio.sleep(self.tick_s)

    async def slow_down(self, tick_s: float) -> None:
        self.tick_s = tick_s

    async def block(self, duration_s: float, then: str = "") -> None:
        await asyncio.sleep(duration_s)
        if then == "cancel":
            self.timers[0].cancel()
        elif then == "deactivate":
            self.context.deactivate()
        elif then == "forget":
            await self.forget()

    async def pid(self) -> PID:
        return self.context.self

    async def read(self) -> str:
        return "".join(self.seen)


def with_meter(scenario, **options):
    return run_on_member(
        lambda cluster: scenario(cluster.grain(Meter, "m", timeout=100)), plain_stage(Meter.kind(**options))
    )


def test_call_waits_for_one_slow_tick_at_most():
    async def scenario(meter):
        await meter.slow_down(3)
        await meter.start()
        await asyncio.sleep(60)
        called_at = asyncio.get_running_loop().time()
        await meter.read()
        return asyncio.get_running_loop().time() - called_at

    assert with_meter(scenario) < 3.1


def test_ticks_are_skipped_while_one_is_queued():
    async def scenario(meter):
        await meter.start()
        blocked = asyncio.ensure_future(meter.block(20.2))
        await asyncio.sleep(20.1)
        seen_by_waiting_call = await meter.read()
        await blocked
        await asyncio.sleep(0.5)
        return seen_by_waiting_call, await meter.read()

    assert with_meter(scenario) == ("a", "a")


def test_timers_with_equal_messages_have_their_own_ticks():
    async def scenario(meter):
        await meter.start("aab")
        await meter.block(5.2)
        await asyncio.sleep(0.5)
        return sorted(await meter.read())

    assert with_meter(scenario) == ["a", "a", "b"]


def test_only_the_queued_tick_follows_a_cancel():
    async def scenario(meter):
        await meter.start()
        await meter.block(5.2, then="cancel")
        await asyncio.sleep(10)
        return await meter.read()

    assert with_meter(scenario) == "a"


@pytest.mark.parametrize("then", ["deactivate", "forget"])
def test_queued_tick_does_not_reactivate_its_grain(then):
    async def work(cluster):
        meter = cluster.grain(Meter, "m", timeout=100)
        await meter.start()
        await meter.block(5.2, then=then)
        await asyncio.sleep(10)
        return await meter.read()

    assert run_on_member(work, plain_stage(Meter)) == ""


class Relay(Grain):
    async def start(self, target: PID) -> None:
        self.target = target
        self.timer = self.context.timers.send_repeatedly(1, self.context.self, "a")

    async def on_receive(self, message: str) -> None:
        self.timer.cancel()
        self.context.forward(self.target)


def test_forwarded_tick_reaches_the_next_activation_of_its_receiver():
    async def work(cluster):
        meter = cluster.grain(Meter, "m", timeout=100)
        await cluster.grain(Relay, "r").start(await meter.pid())
        await meter.block(5.2, then="deactivate")
        await asyncio.sleep(10)
        return await meter.read()

    assert run_on_member(work, plain_stage(Meter, Relay)) == "a"


class Auction(Grain):
    async def open(self) -> None:
        self.context.timers.send_repeatedly(1, self.context.self, "close")

    async def on_receive(self, message: str) -> None:
        CHARGES.append(await asyncio.sleep(3.5, message))
        self.context.deactivate()


CHARGES = []


def test_tick_that_deactivates_is_not_repeated():
    async def work(cluster):
        await cluster.grain(Auction, "a").open()
        await asyncio.sleep(30)

    run_on_member(work, plain_stage(Auction))

    assert CHARGES == ["close"]


def ticks_after_blocking(props_of, *, is_grain=True, flood=0):
    """The number of ticks that an actor has handled 8.5 s after its start. It is blocked for the first 5.2 s."""
    ticks = []

    async def receive(context):
        message = context.message
        if isinstance(message, Started):
            context.timers.send_repeatedly(1, context.self, "tick")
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


def test_ticks_are_skipped_in_a_batching_mailbox():
    assert ticks_after_blocking(lambda props: props.with_mailbox(batching(5))) == 4


def test_ticks_are_skipped_despite_middleware_that_replaces_headers():
    def without_headers(context, target, envelope, send):
        send(context, target, envelope._replace(headers={}))

    assert ticks_after_blocking(lambda props: props.with_sender_middleware(without_headers)) == 4


def test_timer_continues_after_mailbox_dropped_its_tick():
    assert ticks_after_blocking(lambda props: props.with_mailbox(bounded(2, "drop_oldest")), flood=2) >= 3


def test_actor_skips_ticks_too():
    assert ticks_after_blocking(lambda props: props, is_grain=False) == 4
