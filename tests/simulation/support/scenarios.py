"""Directed scenarios: for each defence the one situation in which the wrong thing happens without it.

Random faults find most of them too rarely. Each scenario puts the faults together on purpose; the seed moves
the times a little, so that none depends on a lucky millisecond. All of them are played by whole clusters, and
judged by the same checkers as storms are.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from typing import Any

from dbgrains import ClusterKind, DbgrainsError, Grain, GrainCell, Props, State, transaction
from dbgrains.actor.future import Future
from dbgrains.testing.simulation.checkers import PROTOCOL
from dbgrains.testing.simulation.history import Turn, Violation
from dbgrains.testing.simulation.membership import SimulatedRegistry
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation, Stage
from dbgrains.testing.simulation.storm import quiet

KIND = "actor"


@dataclass
class Act:
    """Take a turn."""


ACT = Act()


@dataclass
class Tell:
    """Tell the ledger after a while, and wait for it that long."""

    after_s: float
    timeout_s: float = 0.5


@dataclass
class Entry:
    """`identity` acted with `token`."""

    identity: str
    token: int


@dataclass
class Save:
    """Write a state into the database."""


@dataclass
class Leave:
    """Deactivate."""


class Actor(Grain):
    """Reports its turns."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim

    async def on_started(self) -> None:
        self.sim.history.turn(self.context)

    async def on_receive(self, message: object) -> Any:
        context = self.context
        match message:
            case Act():
                self.sim.history.turn(context)
                return context.token
            case Tell(after_s, timeout_s):
                await asyncio.sleep(after_s)
                entry = Entry(context.identity, context.token)
                return await context.cluster.request("ledger", "ledger", entry, timeout_s)
            case Leave():
                context.deactivate()
                return True
        return None


class SavingActor(Actor, kind=KIND, transactional=False):
    """The actor of the scenarios. `STAGE` has a stateless one, since it also runs without a database."""

    token = State(int, default=0)

    async def on_receive(self, message: object) -> Any:
        if not isinstance(message, Save):
            return await super().on_receive(message)
        async with transaction(self):
            self.token.value = self.context.token
        return True


class Ledger:
    """Where actors leave traces: an entry is an act of whoever sent it."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim

    async def receive(self, context: GrainCell) -> Any:
        if isinstance(entry := context.message, Entry):
            self.sim.history.turns.append(Turn(self.sim.now, KIND, entry.identity, entry.token, "by ledger", 0))
            return True
        return None


def _stage_of(actor: type[Actor]) -> Stage:
    return Stage(
        kinds=lambda sim: [
            actor.kind(lambda: actor(sim)),
            ClusterKind("ledger", Props.from_producer(lambda: Ledger(sim))),
        ],
        messages=(Act, Tell, Entry, Save, Leave),
    )


STAGE = _stage_of(Actor)
LEASE = STAGE.config.lease


class ThreeMembers:
    """Three members, of which `a` hosts x.

    Calls go directly to a member, as from peers that have cached it as the location. The members' own routing is a
    separate matter, and would only delay the event that a scenario tests.
    """

    def __init__(self, sim: Simulation, a: SimulatedMember, b: SimulatedMember, c: SimulatedMember) -> None:
        self.sim = sim
        self.a = a
        self.b = b
        self.c = c
        self.draw = sim.random("scene")

    def call(self, *members: SimulatedMember, identity: str = "x") -> None:
        """Keep calling the grain on these members from now on."""
        for member in members:
            member.spawn(self._calls(member, identity))

    def forget(self, member: SimulatedMember) -> None:
        """Evict a member from the registry."""
        registry = self.sim.registry
        assert isinstance(registry, SimulatedRegistry)
        registry.evict(member.name)

    def cut_off(self, member: SimulatedMember) -> None:
        """Partition a member from its peers and the database, and evict it."""
        self.sim.network.cut(member.name)
        member.link.is_cut = True
        self.forget(member)

    async def taken_over(self, by: SimulatedMember | None = None, identity: str = "x") -> None:
        """Wait until the grain is active on `by`, or on any member but `a`."""
        others = [by] if by is not None else [self.b, self.c]
        await self.sim.until(lambda: any(identity in member.active(KIND) for member in others), 10)

    async def _calls(self, member: SimulatedMember, identity: str) -> None:
        while True:
            with suppress(DbgrainsError):
                await _activate_here(member, identity)
            await asyncio.sleep(0.01)


Scenario = Callable[[ThreeMembers], Awaitable[None]]


def violations_of(scenario: Scenario, seed: int, *, rate: float = 1.0) -> list[Violation]:
    """Run the scenario, and return the violated invariants. `rate` is the clock rate of `a`."""

    async def stage(sim: Simulation) -> None:
        await sim.open_database()
        a = await sim.add_member("a", rate=rate)
        await a.request("x", KIND, Act())
        trio = ThreeMembers(sim, a, await sim.add_member("b"), await sim.add_member("c"))
        await trio.c.process.run(_activate_here(trio.c, "ledger", "ledger", Entry("nobody", 0)))
        await a.request("ledger", "ledger", Entry("nobody", 0))  # caches the ledger's location
        await asyncio.sleep(0.3 + trio.draw.uniform(0, LEASE.renew_interval_s))
        await scenario(trio)

    sim = Simulation(_stage_of(SavingActor), seed=seed)
    with quiet():
        sim.run(stage)
    return [*sim.history.violations, *(v for check in PROTOCOL for v in check(sim.history))]


async def member_cut_off(trio: ThreeMembers) -> None:
    """`a` is partitioned. When its lease has expired, another member activates x."""
    trio.call(trio.a, trio.b)
    trio.cut_off(trio.a)
    await trio.taken_over()
    await asyncio.sleep(0.5)


async def turn_that_outlives_the_lease(trio: ThreeMembers) -> None:
    """`a` loses its lease during a turn that then sends to the ledger. It can still reach the other members."""
    a = trio.a
    telling = a.spawn(a.cluster.request("x", KIND, Tell(1.5), 5.0))
    await asyncio.sleep(0.05)
    a.link.is_cut = True
    trio.forget(a)
    trio.call(trio.b)
    await trio.taken_over()
    owner = trio.sim.owner("x", KIND)
    for member in (trio.b, trio.c):
        if "x" in member.active(KIND):
            owner = member
    assert owner is not None
    await owner.request("x", KIND, Tell(0.0), 2.0)
    with suppress(DbgrainsError):
        await a.process.run(_result(telling))


async def call_that_waits_for_longer_than_the_lease(trio: ThreeMembers) -> None:
    """x on `a` calls the ledger, whose member has just died: the call waits. Meanwhile `a` loses its lease, and x."""
    a, b = trio.a, trio.b
    a.link.is_cut = True
    trio.forget(a)
    trio.c.crash()
    await asyncio.sleep(0.1)
    telling = a.spawn(a.cluster.request("x", KIND, Tell(0.0, timeout_s=6.0), 7.0))
    trio.call(b)
    await trio.taken_over(b)
    await asyncio.sleep(4)
    with suppress(DbgrainsError):
        await a.process.run(_result(telling))


async def promotion_that_lost_the_grant(trio: ThreeMembers) -> None:
    """`a` is granted y by a primary that is then replaced by a replica without that grant; it still reaches the old."""
    sim, a = trio.sim, trio.a
    snapshot = sim.primary.snapshot()
    while "y" not in a.active(KIND):
        with suppress(DbgrainsError):
            await a.process.run(_activate_here(a, "y"))
    new = sim.primary.promote(lose_after=snapshot, seed=99)
    old, sim.primary = sim.primary, new
    sim.connect_to(new, [trio.b, trio.c])
    trio.forget(a)
    trio.call(trio.b, identity="y")
    trio.call(a, identity="y")
    await asyncio.sleep(LEASE.quarantine_s - LEASE.ttl_s)
    assert a.storage.database is old
    sim.connect_to(new, [a])
    await asyncio.sleep(2.0)


async def clock_step_near_the_end_of_a_lease(trio: ThreeMembers) -> None:
    """`a` is cut off, and the database's clock is set forward just before the lease of `a` expires."""
    trio.call(trio.a, trio.b, trio.c)
    trio.cut_off(trio.a)
    await asyncio.sleep(trio.draw.uniform(0.45, 0.6))
    trio.sim.primary.step_clock(trio.draw.uniform(0.42, 0.5))
    await asyncio.sleep(1.5)


async def flush_and_cut(trio: ThreeMembers) -> None:
    """The database loses all data just as `a` is partitioned."""
    trio.call(trio.a, trio.b)
    trio.cut_off(trio.a)
    trio.sim.primary.flush()
    await trio.taken_over()
    await asyncio.sleep(0.5)


async def lapse_takeover_and_closed_again(trio: ThreeMembers) -> None:
    """x lapses at `a`; `b` owns it for a while and gives it back; the shard is closed again when `a` returns."""
    sim, a, b, c = trio.sim, trio.a, trio.b, trio.c
    c.crash()
    trio.cut_off(a)
    trio.call(a)
    while "x" not in b.active(KIND):
        with suppress(DbgrainsError):
            await b.process.run(_activate_here(b, "x"))
        await asyncio.sleep(0.05)
    await b.request("x", KIND, Leave())
    await sim.until(lambda: sim.shard().records.get(f"{KIND}/x") is None)
    b.link.is_cut = True
    await asyncio.sleep(LEASE.gap_s + 0.1)
    a.link.is_cut = False
    await asyncio.sleep(1.0)


async def lapse_and_rolled_back_takeover(trio: ThreeMembers) -> None:
    """x lapses at `a`, others take it over; then the database loses just that, and `a` is first to come back."""
    sim, a = trio.sim, trio.a
    snapshot = sim.primary.snapshot()
    trio.cut_off(a)
    trio.call(a, trio.b, trio.c)
    await trio.taken_over()
    await asyncio.sleep(trio.draw.uniform(0, 0.05))
    trio.b.link.is_cut = trio.c.link.is_cut = True
    sim.primary.restart(lose_after=snapshot)
    a.link.is_cut = False
    await asyncio.sleep(trio.draw.uniform(0.2, 0.5))
    trio.b.link.is_cut = trio.c.link.is_cut = False
    await asyncio.sleep(1.0)


async def rolled_back_takeover_while_verifying(trio: ThreeMembers) -> None:
    """x and y lapse at `a`, and `b` takes them over. `a` is back and verifies one after the other; while its request
    about the second is in flight, the database loses the takeover, and `a` renews there."""
    sim, a, b = trio.sim, trio.a, trio.b
    await a.process.run(_activate_here(a, "y"))
    snapshot = sim.primary.snapshot()
    trio.cut_off(a)
    trio.call(b)
    trio.call(b, identity="y")
    await trio.taken_over(b)
    await trio.taken_over(b, "y")
    reassert, asked = a.storage.reassert, []

    async def slowly(*args: Any, **named: Any) -> Any:
        asked.append(args)
        await asyncio.sleep(0.6 * LEASE.renew_interval_s)
        return await reassert(*args, **named)

    a.storage.batch_max = 1
    a.storage.reassert = slowly  # type: ignore[method-assign]
    a.link.is_cut = False
    await sim.until(lambda: len(asked) == 2)
    b.link.losing.add("reassert")
    sim.primary.restart(lose_after=snapshot)
    await asyncio.sleep(LEASE.renew_interval_s + LEASE.storage_timeout_s)
    b.link.losing.clear()
    await asyncio.sleep(1.0)


async def claims_at_the_old_primary(trio: ThreeMembers) -> None:
    """A replica takes over. `a` renews there, but its connections for claims lead to the old primary for a while, and
    so do all of `c`."""
    sim, a, b, c = trio.sim, trio.a, trio.b, trio.c
    sim.primary = sim.primary.promote(seed=99)
    at_old = copy(a.storage)
    sim.connect_to(sim.primary, [a, b])
    a.storage.claim = at_old.claim  # type: ignore[method-assign]
    await asyncio.sleep(LEASE.renew_interval_s + 0.02)
    trio.call(a, identity="y")
    await asyncio.sleep(LEASE.quarantine_s - LEASE.ttl_s - LEASE.renew_interval_s)
    sim.connect_to(sim.primary, [c])
    del a.storage.claim
    trio.forget(a)
    trio.call(b, identity="y")
    await asyncio.sleep(LEASE.quarantine_s + 0.5)


async def renewals_pass_and_reassertions_do_not(trio: ThreeMembers) -> None:
    """The database loses its data; `a` renews, but nothing that it re-asserts ever arrives."""
    a = trio.a
    a.link.losing.add("reassert")
    trio.forget(a)
    trio.sim.primary.flush()
    trio.call(a, trio.b)
    await trio.taken_over()
    await asyncio.sleep(0.5)


async def everybody_killed_and_clock_back(trio: ThreeMembers) -> None:
    """All members restart, no grain is active, and the database loses all data, including its last timestamp."""
    sim = trio.sim
    members = [trio.a, trio.b, trio.c]
    before = [member.id for member in members]
    sim.shard().kill(sim.primary.moment, before, None)
    await sim.until(lambda: all(m.id != old and m.is_running for m, old in zip(members, before, strict=True)))
    sim.primary.flush()
    sim.primary.step_clock(-3600)
    turns = len(sim.history.turns)
    trio.call(*members)
    await sim.until(lambda: len(sim.history.turns) > turns, 10)


async def granted_while_the_others_were_away(trio: ThreeMembers) -> None:
    """`a` is granted y with a token that only it has seen, and dies. Then the database and its clock roll back."""
    sim, a, b, c = trio.sim, trio.a, trio.b, trio.c
    b.link.is_cut = c.link.is_cut = True
    sim.primary.step_clock(3600)
    while "y" not in a.active(KIND):
        with suppress(DbgrainsError):
            await a.process.run(_activate_here(a, "y"))
        await asyncio.sleep(0.05)
    await asyncio.sleep(LEASE.renew_interval_s + 3 * STAGE.config.gossip.interval_s)
    a.crash()
    sim.primary.flush()
    sim.primary.step_clock(-3600)
    b.link.is_cut = c.link.is_cut = False
    turns = len(sim.history.turns)
    trio.call(b, c, identity="y")
    await sim.until(lambda: len(sim.history.turns) > turns, 10)


async def rolled_back_record_of_another(trio: ThreeMembers) -> None:
    """An old record that assigns y to `b` reappears long after `a` took y over: `b` has to release it."""
    sim, a, b = trio.sim, trio.a, trio.b
    await b.process.run(_activate_here(b, "y"))
    snapshot = sim.primary.snapshot()
    await b.request("y", KIND, Leave())
    await sim.until(lambda: sim.shard().records.get(f"{KIND}/y") is None)
    await a.process.run(_activate_here(a, "y"))
    sim.primary.restart(lose_after=snapshot)
    await asyncio.sleep(LEASE.renew_interval_s + 2 * LEASE.storage_timeout_s)
    began = sim.now
    while True:
        with suppress(DbgrainsError):
            await a.request("y", KIND, Act(), 0.3)
            break
        await asyncio.sleep(0.02)
    if sim.now - began > 1.0:
        sim.history.violation("y was interrupted", f"for {sim.now - began:.3f} s")


async def write_that_arrives_after_the_takeover(trio: ThreeMembers) -> None:
    """`a` is partitioned with a write in flight, which arrives when another member owns x."""
    a = trio.a
    a.link.late = 1.0
    saving = a.spawn(a.cluster.request("x", KIND, Save(), 0.5))
    await asyncio.sleep(0.02)
    a.link.late = 0.0
    trio.cut_off(a)
    trio.call(trio.b)
    await trio.taken_over()
    await asyncio.sleep(a.link.late_s_max)
    with suppress(DbgrainsError):
        await a.process.run(_result(saving))


async def _activate_here(member: SimulatedMember, identity: str, kind: str = KIND, message: object = ACT) -> None:
    """Activate as for a request from a peer that has cached this member as the location."""
    node = member.cluster._node
    assert node is not None
    answer = Future(member.system, timeout=0.3)
    node.activator.post_request(kind, identity, message, answer, None, node.clock.now() + 0.3)
    await answer


async def _result(task: asyncio.Task[Any]) -> Any:
    return await task
