"""The partition lookup, when a grain's deactivation overtakes the handover chunk that lists it."""

import asyncio
from dataclasses import replace

import pytest

from dbgrains import ClusterKind, LocalAffinityStrategy, PartitionIdentityLookup, Props
from dbgrains.core.cluster.node import Node
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from dbgrains.wire.lookup_pb2 import Chunk
from tests.simulation.lookups.unordered import KIND, stage_of
from tests.support.parameters import thorough_after_first


async def receive(context):
    if context.message == "end":
        context.stop(context.self)
        return "ended"
    if isinstance(context.message, float):
        await asyncio.sleep(context.message)
        return "done"
    return None


@pytest.mark.thorough
@pytest.mark.parametrize("seed", thorough_after_first([1, 12, 18, 27], 2))
def test_late_chunk_revives_no_moved_grain(seed):
    kind = ClusterKind(KIND, Props.from_function(receive), member_strategy=LocalAffinityStrategy())
    sim = Simulation(replace(stage_of(PartitionIdentityLookup, OrderedRegistry), kinds=lambda _: [kind]), seed=seed)

    async def call_all(member, message, after_s):
        await sim.sleep(after_s)
        await asyncio.gather(*(member.request(f"g{n}", KIND, message, 10) for n in range(30)), return_exceptions=True)

    async def join(name, after_s):
        await sim.sleep(after_s)
        await sim.add_member(name)

    async def heal():
        await sim.sleep(0.9)
        sim.network.unblock("r", "o")

    async def scenario(_):
        first, _owner, second, _relay = [await sim.add_member(name) for name in "monr"]
        await call_all(first, 0.0, 6)
        sim.network.reject("m", "o")
        sim.network.block("r", "o")

        await asyncio.gather(
            join("x", 0.05),
            join("y", 0.05 + sim.random("t").uniform(0, 0.1)),
            call_all(first, "end", 0.45),
            call_all(second, 2.0, 0.6),
            heal(),
            call_all(first, 0.5, 1.3),
        )

    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


def test_grain_of_a_leaver_moves_although_its_release_overtakes_the_report(seed, monkeypatch):
    kind = ClusterKind(KIND, Props.from_function(receive), member_strategy=LocalAffinityStrategy())
    sim = Simulation(replace(stage_of(PartitionIdentityLookup, OrderedRegistry), kinds=lambda _: [kind]), seed=seed)
    names, ask = [f"g{number}" for number in range(20)], Node.ask

    async def delay_reports(services, member, service, message, *more):
        if isinstance(message, Chunk):
            await asyncio.sleep(0.5)
        return await ask(services, member, service, message, *more)

    async def scenario(_):
        leaver, other = [await sim.add_member(name) for name in "ab"]
        await sim.sleep(6)
        slow = asyncio.ensure_future(leaver.request("slow", KIND, 7.0, 10))
        quick = asyncio.gather(*(leaver.request(name, KIND, 0.3, 10) for name in names))
        await sim.sleep(0.1)
        monkeypatch.setattr(Node, "ask", delay_reports)

        leaving = asyncio.ensure_future(leaver.leave())
        await sim.sleep(1)
        began = sim.now
        await asyncio.gather(*(other.request(name, KIND, 0.0, 10) for name in names))
        waited_s = sim.now - began
        await asyncio.gather(slow, quick, leaving, return_exceptions=True)
        return waited_s

    with quiet():
        assert sim.run(scenario) < 1
    assert not list(one_at_a_time(sim.history))
