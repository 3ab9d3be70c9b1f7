"""Reminders in a simulated cluster whose members and database fail."""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any

import pytest

from dbgrains import Grain
from dbgrains.jobs.queue.messages import QUEUE_KIND
from dbgrains.jobs.queue.store import QUEUES_MIN
from dbgrains.jobs.reminders.schedule import to_us
from dbgrains.lookups.db.lookup import DbIdentityLookup
from dbgrains.model.identity import ClusterIdentity, shard_of
from dbgrains.model.topology import Member
from dbgrains.outbox.extension import Reminders
from dbgrains.state.transaction import transaction
from dbgrains.state.value import State
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config
from tests.simulation.support.random_faults import strike
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client

PERIOD = timedelta(seconds=5)
ALARMS = 12
ROUNDS = 8


@dataclass
class Call:
    """A call that a reminder made, by true time in microseconds since 1970."""

    due_us: int
    began_us: int
    member: str
    """Id of the member on which the grain ran."""
    ended_us: int | None = None


@dataclass
class Log:
    """All calls by identity."""

    sim: Simulation
    calls: dict[str, list[Call]] = field(default_factory=lambda: defaultdict(list))

    @property
    def now_us(self) -> int:
        return self.sim.primary.now_us

    def check(self, dues: dict[str, datetime]) -> None:
        """No reminder is lost, fires early, or runs twice concurrently."""
        for identity, first in dues.items():
            calls = self.calls[identity]
            assert set(due_times(first)) == {call.due_us for call in calls if call.ended_us is not None}, identity
            for earlier, later in pairwise(calls):
                assert earlier.ended_us is None or earlier.ended_us <= later.began_us, identity
            for call in calls:
                assert call.began_us >= call.due_us, identity


def due_times(first: datetime) -> list[int]:
    return [to_us(first + number * PERIOD) for number in range(ROUNDS)]


class Alarm(Grain, transactional=False):
    seen = State(list[int], default_factory=list)

    def __init__(self, log: Log) -> None:
        self._log = log

    async def begin(self) -> datetime:
        reminder = await self.reminders.set("ring", self.ring, every=PERIOD, times=ROUNDS, missed="all")
        return reminder.due

    async def for_ever(self) -> None:
        await self.reminders.set("ring", self.ring, every=PERIOD)

    async def begin_once(self) -> datetime:
        async with transaction(self):
            reminder = await self.reminders.set("once", self.once, every=PERIOD, times=ROUNDS, missed="all")
            await self.seen.save([])
        return reminder.due

    async def once(self, due: datetime) -> None:
        await asyncio.sleep(0.05)
        async with transaction(self):
            self.seen.value.append(to_us(due))
            await self.reminders.acknowledge()
        await asyncio.sleep(0.05)

    async def all_seen(self) -> list[int]:
        return self.seen.value

    async def ring(self, due: datetime) -> None:
        log = self._log
        call = Call(to_us(due), log.now_us, self.context.system.id)
        log.calls[self.context.identity].append(call)
        await asyncio.sleep(0.05)
        if self.context.may_act:
            call.ended_us = log.now_us


def alarm_simulation(seed: int, **options: Any) -> tuple[Simulation, Log]:
    """A simulation that hosts `Alarm`, and the log of its reminder calls. `options` are those of `Stage`."""
    kind = Alarm.kind(lambda: Alarm(log))
    sim = Simulation(Stage(kinds=lambda _: [kind], extensions=lambda _: [Reminders()], shards=2, **options), seed=seed)
    log = Log(sim)
    return sim, log


@pytest.mark.slow
@pytest.mark.parametrize("seed", thorough_after_first(range(2)))
def test_no_call_is_lost_early_or_concurrent(seed: int):
    simulation, log = alarm_simulation(seed)

    async def scenario(sim: Simulation) -> None:
        draw = sim.random("reminders")
        client = await start_with_client(sim, ("one", "two", "three"))
        dues = {}
        for number in range(ALARMS):
            identity = str(number)
            grain = client.cluster.grain(Alarm, identity)
            dues[identity] = await client.process.run(grain.begin())
        for _ in range(3):
            await sim.sleep(draw.uniform(2, 6))
            await strike(sim, draw, ["crash", "pause", "leave", "stall"])

        def is_over() -> bool:
            table = sim.primary.reminders("simulated")
            return not table.entries

        await sim.until(is_over, timeout_s=120)
        log.check(dues)

    simulation.run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", thorough_after_first(range(2)))
def test_transactional_reminder_applies_once(seed: int):
    """If the database loses its latest writes, it loses both effect and acknowledgement, and the call is retried."""
    simulation, _ = alarm_simulation(seed)

    async def scenario(sim: Simulation) -> None:
        draw = sim.random("reminders")
        client = await start_with_client(sim, ("one", "two", "three"))
        grains = [client.cluster.grain(Alarm, str(number)) for number in range(ALARMS)]
        dues = [await client.process.run(grain.begin_once()) for grain in grains]
        for _ in range(4):
            await sim.sleep(draw.uniform(1, 5))
            await strike(sim, draw, ["crash", "pause", "stall", "restart", "lost replies"])
        await sim.until(lambda: not sim.primary.reminders("simulated").entries, timeout_s=200)

        for grain, first in zip(grains, dues, strict=True):
            assert await client.process.run(grain.all_seen()) == due_times(first)

    simulation.run(scenario)


@pytest.mark.thorough
def test_reminders_survive_rolling_restart():
    simulation, log = alarm_simulation(seed=2)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ("one", "two", "three"))
        identities = {str(number) for number in range(4 * ALARMS)}
        for identity in identities:
            grain = client.cluster.grain(Alarm, identity)
            await client.process.run(grain.for_ever())
        for name in ("one", "two", "three"):
            member = sim.member(name)
            assert member is not None
            await member.leave()
            await sim.add_member(name)
            await sim.sleep(sim.random(name).uniform(0, 8))
        log.calls.clear()
        await sim.sleep(3 * PERIOD.total_seconds())

        assert {identity for identity, calls in log.calls.items() if len(calls) >= 2} == identities

    simulation.run(scenario)


@pytest.mark.slow
def test_reminder_can_be_reset_after_flush():
    simulation, log = alarm_simulation(seed=4)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ("one", "two"))
        grains = [client.cluster.grain(Alarm, str(number)) for number in range(ALARMS)]
        for _ in range(2):
            for grain in grains:
                await client.process.run(grain.for_ever())
            log.calls.clear()
            await sim.until(lambda: len(log.calls) == ALARMS, timeout_s=60)
            sim.primary.flush()
            await sim.sleep(sim.random("flush").uniform(0, 8))

    simulation.run(scenario)


@pytest.mark.thorough
def test_new_members_share_late_reminders():
    simulation, log = alarm_simulation(seed=3)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        night = await sim.add_member("night")
        identities = [str(number) for number in range(20 * ALARMS)]
        for identity in identities:
            grain = night.cluster.grain(Alarm, identity)
            await night.process.run(grain.for_ever())
        await night.leave()
        log.calls.clear()
        await sim.sleep(3600)

        names = ["one", "two", "three"]
        await asyncio.gather(*(sim.add_member(name) for name in names))
        await sim.until(lambda: len(log.calls) == len(identities), timeout_s=60)

        shares = Counter(calls[0].member for calls in log.calls.values())
        assert len(shares) == 3
        assert max(shares.values()) < 0.6 * len(identities)

    simulation.run(scenario)


@pytest.mark.gate
def test_clock_jumps_neither_drop_nor_flood():
    simulation, log = alarm_simulation(seed=1)

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ["one"])
        grain = client.cluster.grain(Alarm, "x")
        await client.process.run(grain.for_ever())
        await sim.until(lambda: len(log.calls["x"]) >= 2)

        sim.primary.step_clock(-86_400)
        await sim.until(lambda: len(log.calls["x"]) >= 4, timeout_s=40)
        sim.primary.step_clock(2 * 86_400)
        await sim.sleep(20)

        assert len(log.calls["x"]) <= 9

    simulation.run(scenario)


def test_fenced_queue_neither_calls_nor_writes():
    simulation, log = alarm_simulation(seed=5)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        one = await sim.add_member("one")
        client = await sim.add_client("client")
        grain = client.cluster.grain(Alarm, "x")
        await client.process.run(grain.for_ever())
        [before] = sim.primary.reminders("simulated").entries.values()

        one.link.losing = {"renew", "join"}
        await sim.sleep(10)

        assert not log.calls
        assert list(sim.primary.reminders("simulated").entries.values()) == [before]
        one.link.heal()
        await sim.until(lambda: log.calls["x"])

    simulation.run(scenario)


@pytest.mark.slow
def test_waiting_call_is_dropped_on_lease_expiry():
    is_armed = False
    searching: set[str] = set()
    is_found = False

    class SlowLookup(DbIdentityLookup):
        """Doesn't find the grain of a reminder before `is_found`."""

        async def locate(self, identity: ClusterIdentity, avoid: frozenset[str]) -> Member | None:
            while identity.kind == "alarm" and is_armed and not is_found:
                searching.add(identity.identity)
                await asyncio.sleep(0.01)
            return await super().locate(identity, avoid)

    simulation, log = alarm_simulation(seed=5, lookup=lambda sim, process, storage: SlowLookup(storage))

    async def scenario(sim: Simulation) -> None:
        nonlocal is_armed, is_found
        client = await start_with_client(sim, ("one", "two"))
        queue_of = {str(number): str(shard_of(f"alarm/{number}", QUEUES_MIN)) for number in range(ALARMS)}
        for identity in queue_of:
            grain = client.cluster.grain(Alarm, identity)
            await client.process.run(grain.for_ever())
        is_armed = True
        await sim.until(lambda: len(searching) > 2)
        identity = next(iter(searching))
        calling = sim.owner(queue_of[identity], QUEUE_KIND)
        assert calling is not None

        calling.link.losing = {"renew", "join"}
        queue = calling.active(QUEUE_KIND)[queue_of[identity]]
        await sim.until(lambda: not queue.may_act)
        is_found = True
        await sim.sleep(0.05)

        assert identity not in log.calls
        calling.link.heal()
        await sim.until(lambda: log.calls[identity])

    simulation.run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["leave", "join"])
@pytest.mark.parametrize(
    "takes_s", thorough_after_first([6, 40]), ids=["some seconds", "longer than a member may take to leave"]
)
def test_running_reminders_finish_once_during_churn(change: str, takes_s: float):
    began: Counter[str] = Counter()
    places: dict[str, str] = {}
    done: set[str] = set()

    class Newsletter(Grain):
        async def plan(self) -> None:
            await self.reminders.set("send", self.send, after=timedelta(seconds=20))

        async def send(self) -> None:
            began[self.context.identity] += 1
            places.setdefault(self.context.identity, self.context.system.id)
            await asyncio.sleep(takes_s)
            done.add(self.context.identity)

    news = Stage(
        kinds=lambda sim: [Newsletter],
        extensions=lambda sim: [Reminders()],
        config=replace(simulated_config(), shutdown_timeout_s=15.0, activation_timeout_s=10.0),
    )

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        staying = await sim.add_member("staying")
        other = await sim.add_member("other") if change == "leave" else None
        identities = {str(number) for number in range(40)}
        for identity in identities:
            await staying.process.run(staying.cluster.grain(Newsletter, identity).plan())
        await sim.until(lambda: len(began) == 40)
        await sim.sleep(2)

        if other is None:
            await sim.add_member("other")
        else:
            await other.leave()
            if takes_s > 15:  # it has cut off its own grains, so they are reactivated
                identities = {identity for identity in identities if places[identity] == staying.id}
        await sim.until(lambda: identities <= done, timeout_s=60)
        await sim.sleep(20)

        assert len(identities) > 10
        assert {began[identity] for identity in identities} == {1}

    Simulation(news, seed=7).run(scenario)
