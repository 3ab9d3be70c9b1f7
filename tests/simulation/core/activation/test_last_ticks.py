"""The ticks that are due when a grain is deactivated."""

from __future__ import annotations

import asyncio

import pytest
from structlog.testing import capture_logs

from dbgrains import ClusterKind, Grain, Props, Stopping, reentrant
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import MessageBatch, batching
from dbgrains.testing import Simulation
from tests.support.simulation import plain_stage, run_on_member

EVENTS = []


@pytest.fixture(autouse=True)
def _clear_events():
    EVENTS.clear()


class Meter(Grain):
    tick_s = 0.0

    async def fall_behind(self, ticks: int, tick_s: float, then: str = "", skip_late: bool = False) -> None:
        self.tick_s, self.then = tick_s, then
        timer = self.context.timers.send_repeatedly(0.1, self.context.self, "tick", skip_late=skip_late)
        await asyncio.sleep(0.1 * ticks + 0.05)
        if "cancel" in then:
            timer.cancel()
        if "deactivate" in then:
            self.context.deactivate()
        if "forget" in then:
            await self.forget()

    async def on_receive(self, message: str) -> None:
        await asyncio.sleep(self.tick_s)
        EVENTS.append(message)
        if "raise" in getattr(self, "then", ""):
            raise ValueError("a bug in the handler")

    async def note(self, event: str) -> None:
        EVENTS.append(event)

    async def on_stopping(self) -> None:
        EVENTS.append("stopping")


def events_of(scenario):
    async def work(cluster):
        await scenario(cluster.grain(Meter, "m", timeout=10))
        await asyncio.sleep(20)
        return list(EVENTS)

    return run_on_member(work, plain_stage(Meter))


def dropped(lines):
    return sum(line["ticks"] for line in lines if line["event"] == "late ticks dropped")


@pytest.mark.parametrize("then", ["deactivate", "cancel, deactivate", "deactivate, raise"])
@pytest.mark.parametrize("ticks", [1, 15])
def test_due_ticks_run_before_on_stopping(ticks, then):
    assert events_of(lambda meter: meter.fall_behind(ticks, 1, then)) == ["tick"] * ticks + ["stopping"]


def test_calls_reach_the_next_activation_in_order():
    async def scenario(meter):
        calls = [asyncio.ensure_future(meter.fall_behind(5, 1, "deactivate"))]
        for name in "abc":
            await asyncio.sleep(0.4)
            calls.append(asyncio.ensure_future(meter.note(name)))
        await asyncio.gather(*calls)

    assert events_of(scenario) == ["tick"] * 5 + ["stopping", "a", "b", "c"]


@pytest.mark.parametrize(("tick_s", "finished", "cancelled"), [(3, 2, 0), (60, 0, 1)])
def test_ticks_are_dropped_before_a_call_times_out(tick_s, finished, cancelled):
    async def scenario(meter):
        await meter.fall_behind(20, tick_s, "deactivate")
        await meter.note("call")

    with capture_logs() as lines:
        assert events_of(scenario) == ["tick"] * finished + ["stopping", "call"]
    assert dropped(lines) == 20 - finished - cancelled


@pytest.mark.parametrize(("then", "skip_late"), [("forget", False), ("cancel, forget", False), ("forget", True)])
def test_forget_drops_due_ticks(then, skip_late):
    assert events_of(lambda meter: meter.fall_behind(5, 0, then, skip_late)) == []


class Auction(Grain):
    left = None

    async def open(self, ticks: int, busy_s: float) -> None:
        self.left = ticks
        self.context.timers.send_repeatedly(1, self.context.self, "tick")
        await asyncio.sleep(busy_s)

    @reentrant
    async def close(self) -> None:
        self.context.deactivate()

    async def on_receive(self, message: str) -> None:
        if self.left is not None:
            self.left -= 1
            if self.left <= 0:
                EVENTS.append(await asyncio.sleep(3.5, "charged"))
                if self.context.identity == "stop":
                    self.context.stop(self.context.self)
                else:
                    self.context.deactivate()


@pytest.mark.parametrize(("busy_s", "is_closed"), [(0, False), (6.5, False), (6.5, True)])
@pytest.mark.parametrize("how", ["deactivate", "stop"])
def test_tick_that_deactivates_is_not_repeated(how, busy_s, is_closed):
    async def work(cluster):
        auction = cluster.grain(Auction, how, timeout=10)
        opening = asyncio.ensure_future(auction.open(3, busy_s))
        if is_closed:
            await asyncio.sleep(6.2)
            await auction.close()
        await opening
        await asyncio.sleep(30)

    run_on_member(work, plain_stage(Auction))
    assert EVENTS == ["charged"]


class Reporter(Meter):
    async def on_receive(self, message: str) -> None:
        if message != "tick":
            EVENTS.append(message)
            return
        await self.context.grain(Reporter, "other").call_back(self.context.identity)
        self.context.send(self.context.self, "follow-up")

    async def call_back(self, identity: str) -> None:
        await self.context.grain(Reporter, identity).read()

    @reentrant
    async def read(self) -> None:
        EVENTS.append("read")


def test_due_ticks_can_be_called_back_and_send_to_their_grain():
    async def work(cluster):
        await cluster.grain(Reporter, "r").fall_behind(3, 0, "deactivate")
        await asyncio.sleep(5)
        return list(EVENTS)

    assert run_on_member(work, plain_stage(Reporter)) == ["read"] * 3 + ["stopping"] + ["follow-up"] * 3


def test_skip_late_does_not_delay_the_stop():
    assert events_of(lambda meter: meter.fall_behind(5, 1, "deactivate", skip_late=True))[0] == "stopping"


@pytest.mark.parametrize(("tick_s", "has_time"), [(0.05, True), (2, False)])
def test_shutdown_runs_the_ticks_that_it_has_time_for(tick_s, has_time):
    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("a")
        await member.process.run(member.cluster.grain(Meter, "m", timeout=10).fall_behind(30, tick_s, "cancel"))
        await member.leave()

    with capture_logs() as lines:
        Simulation(plain_stage(Meter)).run(scenario)
    assert ["tick"] * (30 - dropped(lines)) + ["stopping"] == EVENTS
    assert (dropped(lines) == 0) is has_time


def test_call_to_a_leaving_member_succeeds():
    async def scenario(sim):
        await sim.open_database()
        old = await sim.add_member("old")
        await old.process.run(old.cluster.grain(Meter, "m", timeout=10).fall_behind(30, 0.3))
        new = await sim.add_member("new")
        leaving = asyncio.ensure_future(old.leave())
        await sim.sleep(1)
        await new.process.run(new.cluster.grain(Meter, "m", timeout=2).note("call"))
        assert EVENTS[-3:] == ["tick", "stopping", "call"]
        await leaving

    Simulation(plain_stage(Meter)).run(scenario)


def test_cancelled_timer_continues_after_an_outage():
    async def scenario(sim):
        await sim.open_database()
        member = await sim.add_member("a")
        await member.process.run(member.cluster.grain(Meter, "m", timeout=10).fall_behind(20, 0.5, "cancel"))
        member.link.is_cut = True
        await sim.sleep(7)
        member.link.heal()
        await sim.sleep(20)
        assert EVENTS == ["tick"] * 20

    Simulation(plain_stage(Meter)).run(scenario)


@pytest.mark.parametrize("mailbox", [batching(3), bounded(10, "drop_oldest")], ids=["batching", "bounded"])
def test_actor_kind_gets_its_due_ticks(mailbox):
    async def receive(context):
        message = context.message
        for one in message.messages if isinstance(message, MessageBatch) else [message]:
            if one == "start":
                context.timers.send_repeatedly(1, context.self, "tick")
                await asyncio.sleep(5.5)
                context.stop(context.self)
            elif one == "tick" or isinstance(one, Stopping):
                EVENTS.append(one if one == "tick" else "stopping")

    async def work(cluster):
        cluster.system.root.send(await cluster.get("a", "ticking"), "start")
        await asyncio.sleep(8)

    run_on_member(work, plain_stage(ClusterKind("ticking", Props.from_function(receive).with_mailbox(mailbox))))
    assert EVENTS == ["tick"] * 5 + ["stopping"]
