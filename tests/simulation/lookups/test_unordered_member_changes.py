"""
Randomized fault tests with an unordered provider: members join and leave concurrently while grains are slow.

Short pauses and reset streams must not duplicate an activation. A partition may, but only until it heals.
"""

import asyncio
import itertools
import os
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from dbgrains import (
    ClusterConfig,
    ConsistentHashIdentityLookup,
    DbgrainsError,
    PartitionIdentityLookup,
    StorageUnavailableError,
)
from dbgrains.backends.discovery.ecs_api import Ecs
from dbgrains.lookups.handover.codec import identities_from_wire
from dbgrains.lookups.handover.exchange import Handover
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation
from dbgrains.testing.simulation.storm import quiet
from dbgrains.wire.lookup_pb2 import Chunk, ChunkReply
from tests.simulation.lookups.unordered import KIND, NAMES, PresentSeeds, stage_of
from tests.simulation.support.ecs import LateEcs, in_a_task  # noqa: F401
from tests.simulation.support.redis_members import RedisRegistry, SimulatedAccess, open_list
from tests.support.parameters import thorough_after_first

SEEDS = range(int(os.environ.get("DBGRAINS_STORM_SEEDS", "200")) // 25)
FAILED_ONCE = (0, 1, 23, 43, 107)
MACHINES = "abcde"
CHANGES = 8
MORE_SEEDS = range(1000, 1000 + 2 * len(SEEDS))
STORMS = [(seed, True) for seed in (0, 3, *MORE_SEEDS)] + [(seed, False) for seed in sorted({*SEEDS, *FAILED_ONCE})]


async def orderly_changes(sim: Simulation, *, hiccups: bool = False) -> None:
    """Members join and leave, and one that has joined always remains. Afterwards all grains respond.

    With `hiccups`, a leaving member is briefly paused, or its streams are reset.
    """
    draw = sim.random("changes")
    free, staying = list(MACHINES), list[SimulatedMember]()

    async def call(member: SimulatedMember) -> None:
        with suppress(DbgrainsError):
            await member.cluster.request(draw.choice(NAMES), KIND, draw.choice([0.0] * 12 + [1.0, 3.0, 7.0]), 10)

    async def load() -> None:
        while True:
            await sim.sleep(draw.expovariate(15))
            member = draw.choice(staying)
            member.spawn(call(member))

    async def join(name: str) -> None:
        sim.history.note(f"{name} starts")
        if staying:
            sim.registry.addresses = tuple(member.system.address for member in staying)
        staying.append(await sim.add_member(name))
        sim.history.note(f"{name} has joined")

    async def leave(member: SimulatedMember) -> None:
        sim.history.note(f"{member.name} leaves")
        if hiccups:
            sim.timeline.after(draw.uniform(0, 2), lambda: hiccup(member))
        await member.leave()
        sim.history.note(f"{member.name} has left")
        free.append(member.name)

    def hiccup(member: SimulatedMember) -> None:
        if member.process.is_running:
            sim.history.note(f"{member.name} has a hiccup")
            if draw.random() < 0.5:
                member.pause(draw.uniform(1.0, 1.5))
            else:
                sim.network.break_streams(member.name)

    await asyncio.gather(join(free.pop(0)), join(free.pop(0)))
    calling = asyncio.create_task(load())
    await sim.sleep(2)
    async with asyncio.TaskGroup() as changes:
        for _ in range(CHANGES):
            await sim.sleep(draw.choice([0.002, 0.05, 0.5, 1.5, 4]) * draw.random())
            if len(staying) > 1 and (not free or draw.random() < 0.55):
                changes.create_task(leave(staying.pop(draw.choice([0, -1, draw.randrange(len(staying))]))))
            elif free:
                changes.create_task(join(free.pop(0)))
    await sim.sleep(3)
    calling.cancel()
    await sim.until(lambda: not any(member.cluster.lookup.trouble for member in staying))
    await asyncio.gather(*(draw.choice(staying).request(name, KIND, 0.0, 30) for name in NAMES))


def simulation_of(seed: int, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    """Each lookup with each provider in turn, with the default times."""
    lookups = [PartitionIdentityLookup, ConsistentHashIdentityLookup]
    registry, lookup = list(itertools.product([PresentSeeds, LateEcs], lookups))[seed % 4]
    sim = Simulation(stage_of(lookup, registry), seed=seed)
    if registry is LateEcs:
        draw = sim.random("tags")
        sim.registry.delays_s = [draw.uniform(0, 4) for _ in range(2 + CHANGES)]
        monkeypatch.setattr(Ecs, "open", sim.registry.open)
    return sim


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "hiccups"), thorough_after_first(STORMS))
def test_graceful_churn_duplicates_no_grain(monkeypatch, seed: int, hiccups: bool):
    """With `hiccups`, leaving members also pause or lose their connections."""
    sim = simulation_of(seed, monkeypatch)

    with quiet():
        sim.run(partial(orderly_changes, hiccups=hiccups))

    assert not list(one_at_a_time(sim.history)), sim.history.notes
    assert not sim.history.violations


async def call_all(member: SimulatedMember) -> None:
    await asyncio.gather(*(member.request(name, KIND, 0.0, 30) for name in NAMES))


async def split(sim: Simulation, one: str, other: str, newcomers: str, for_s: float) -> set[str]:
    """Split a cluster, start `newcomers` on the side of `other`, and heal it. Return the names that kept their ids."""
    for name in one + other:
        await sim.add_member(name)
        await sim.sleep(0.1)
    await sim.until(lambda: all(len(member.cluster.members) == len(one + other) for member in sim.members))
    await sim.sleep(2)  # until gossip has converged
    for pair in itertools.product(one, other + newcomers):
        sim.network.cut(*pair)
    await sim.sleep(7)
    await asyncio.gather(*map(sim.add_member, newcomers))
    await sim.sleep(for_s)
    await asyncio.gather(call_all(sim.members[0]), call_all(sim.members[-1]), return_exceptions=True)
    ids = {member.name: member.id for member in sim.members}

    sim.network.heal_everything()
    await sim.until(lambda: all(m.is_running and len(m.cluster.members) == len(ids) for m in sim.members))
    await sim.until(lambda: not any(member.cluster.lookup.trouble for member in sim.members))
    await call_all(sim.members[0])
    await sim.until(lambda: sum(len(member.active(KIND)) for member in sim.members) == len(NAMES))
    return {member.name for member in sim.members if member.id == ids[member.name]}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("seed", "one", "other", "newcomers", "staying"),
    [(2, "a", "b", "c", "bc"), pytest.param(3, "ab", "cd", "e", "cde", marks=pytest.mark.thorough)],
)
def test_larger_side_wins_mutual_block(monkeypatch, seed: int, one: str, other: str, newcomers: str, staying: str):
    async def scenario(sim: Simulation) -> None:
        assert await split(sim, one, other, newcomers, 15) == set(staying)

    with quiet():
        simulation_of(seed, monkeypatch).run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", MORE_SEEDS)
def test_partition_with_joins_heals(monkeypatch, seed: int):
    async def scenario(sim: Simulation) -> None:
        draw = sim.random("split")
        parts = draw.choice([("a", "b", "c"), ("a", "b", "cd"), ("ab", "c", "de"), ("ab", "cd", "e"), ("a", "bc", "d")])
        sim.registry.addresses = tuple(f"127.0.0.1:{10000 + number}" for number in range(len(MACHINES)))
        await split(sim, *parts, draw.uniform(0, 20))

    with quiet():
        simulation_of(seed, monkeypatch).run(scenario)


@pytest.mark.slow
def test_lone_blocker_evicts_no_member(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        a, b, c = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(6)  # until gossip has converged
        ids = [a.id, b.id, c.id]
        sim.network.cut("a")
        for other in (b, c):
            a.cluster.block_list.block(other.id, "by mistake")
        await sim.until(lambda: a.id in b.cluster.block_list and a.id in c.cluster.block_list)

        sim.network.heal_everything()

        await sim.until(lambda: a.id != ids[0] and all(len(member.cluster.members) == 3 for member in (a, b, c)))
        assert [b.id, c.id] == ids[1:]

    with quiet():
        simulation_of(2, monkeypatch).run(scenario)


def test_departed_member_is_not_awaited(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        a, b = [await sim.add_member(name) for name in "ab"]
        await call_all(b)
        b.spawn(b.cluster.request(next(iter(b.active(KIND))), KIND, 4.0, 30))
        await sim.sleep(0.1)

        await b.leave()
        left_at = sim.now

        await sim.until(lambda: not a.cluster.lookup.trouble)
        assert sim.now - left_at < 0.7  # one interval between reminders

    with quiet():
        simulation_of(0, monkeypatch).run(scenario)


async def leave_during_turns(sim: Simulation, member: SimulatedMember, turn_s: float) -> asyncio.Future[Any]:
    """Let a member begin to leave while each of its grains is in a turn."""
    await sim.sleep(6)  # until gossip has converged
    await call_all(member)
    assert member.active(KIND)
    for name in member.active(KIND):
        member.spawn(member.cluster.request(name, KIND, turn_s, 30))
    await sim.sleep(0.1)
    leaving = asyncio.ensure_future(member.leave())
    await sim.sleep(0.3)
    return leaving


@pytest.mark.slow
@pytest.mark.parametrize("fault", thorough_after_first(["reject", "cut"]))
def test_indirectly_reachable_leaver_is_awaited(monkeypatch, fault: str):
    async def scenario(sim: Simulation) -> None:
        _, b, c = [await sim.add_member(name) for name in "abc"]
        leaving = await leave_during_turns(sim, c, 9.0)

        getattr(sim.network, fault)("a", "c")
        await asyncio.gather(call_all(b), leaving)

    sim = simulation_of(0, monkeypatch)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.gate
def test_blocked_leaver_drops_grains(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        a, b, c = [await sim.add_member(name) for name in "abc"]
        leaving = await leave_during_turns(sim, c, 9.0)

        a.cluster.block_list.block(c.id, "by an operator")
        await asyncio.gather(call_all(b), leaving)

    sim = simulation_of(0, monkeypatch)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.gate
def test_slow_leaver_keeps_connections(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        a = sim.make_member("a", config=ClusterConfig(shutdown_timeout_s=2))
        await a.process.run(a.cluster.start_member())
        b = await sim.add_member("b")
        await sim.sleep(6)  # until gossip has converged
        await call_all(a)
        turn = asyncio.ensure_future(a.request(next(iter(b.active(KIND))), KIND, 6.0, 30))
        await sim.sleep(0.1)

        await b.leave()

        assert await turn

    with quiet():
        simulation_of(0, monkeypatch).run(scenario)


@pytest.mark.thorough
def test_unreachable_rejoiner_is_not_listed(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        a, _, c = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(6)  # until gossip has converged
        for name in "ab":
            sim.network.reject(name, "c")
        await sim.until(lambda: len(a.cluster.members) == 2)

        for _ in range(20):
            await sim.sleep(1)
            assert len(a.cluster.members) == 2

        sim.network.heal_everything()
        await sim.until(lambda: c.is_running and len(a.cluster.members) == 3)

    with quiet():
        simulation_of(1, monkeypatch).run(scenario)


@pytest.mark.thorough
def test_one_connection_suffices_to_rejoin(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        a, _, _, d = [await sim.add_member(name) for name in "abcd"]
        await sim.sleep(6)  # until gossip has converged
        for name in "abc":
            sim.network.reject(name, "d")
        await sim.until(lambda: len(a.cluster.members) == 3)

        sim.network.accept("a", "d")

        await sim.until(lambda: d.is_running and len(a.cluster.members) == 4)

    with quiet():
        simulation_of(0, monkeypatch).run(scenario)


def test_resent_chunk_still_resolves_duplicates(monkeypatch):
    answer = Handover._on_chunk
    sim, ended = simulation_of(0, monkeypatch), []

    def lose_answer_once(handover: Handover, chunk: Chunk) -> ChunkReply:
        reply = answer(handover, chunk)
        if reply.superseded and not ended and chunk.member_id.startswith("b"):
            b, first = sim.member("b"), identities_from_wire(chunk.held)[0].identity
            ended.append(first)
            sim.network.break_streams("b")
            b.spawn(end(b, first))
        return reply

    async def end(member: SimulatedMember, name: str) -> None:
        member.cluster._node.drop(member.active(KIND)[name], "for the test")

    async def scenario(sim: Simulation) -> None:
        sim.network.cut("a", "b")
        a, b = [await sim.add_member(name) for name in "ab"]
        await call_all(a)
        await sim.sleep(1)
        await asyncio.gather(*(b.request(f"only on b {name}", KIND, 0.0, 30) for name in NAMES))
        await call_all(b)

        sim.network.heal_everything()

        await sim.until(lambda: ended and not a.active(KIND).keys() & b.active(KIND).keys())

    monkeypatch.setattr(Handover, "_on_chunk", lose_answer_once)
    with quiet():
        sim.run(scenario)


@pytest.mark.thorough
def test_registration_expires_if_replies_are_lost(monkeypatch):
    run, deaf = SimulatedAccess.run, set[str]()

    async def lose_answer(access: SimulatedAccess, *arguments: Any, lease: bool) -> Any:
        reply = await run(access, *arguments, lease=lease)
        if access._process.name in deaf:
            raise StorageUnavailableError("no answer")
        return reply

    async def scenario(sim: Simulation) -> None:
        open_list(sim)
        a, _, c = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(6)  # until gossip has converged
        await call_all(a)
        assert c.active(KIND)

        deaf.add("c")

        await sim.until(lambda: c.id not in a.cluster._node.view)
        await call_all(a)

    monkeypatch.setattr(SimulatedAccess, "run", lose_answer)
    with quiet():
        Simulation(stage_of(PartitionIdentityLookup, RedisRegistry), seed=0).run(scenario)
