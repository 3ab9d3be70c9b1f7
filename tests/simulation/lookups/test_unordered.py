"""Tokens and entries of the lookups without a database, with an unordered provider."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from dbgrains import ClusterKind, ConsistentHashIdentityLookup, LocalAffinityStrategy, PartitionIdentityLookup, Props
from dbgrains.lookups.partition.directory import Directory
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.lookups.unordered import KIND, NAMES, PresentSeeds, stage_of

pytestmark = pytest.mark.slow


async def receive(context):
    if context.message == "end":
        context.stop(context.self)
    if isinstance(context.message, float):
        await asyncio.sleep(context.message)
    return context.token if isinstance(context.message, str | float) else None


def simulation_of(lookup):
    kind = ClusterKind(KIND, Props.from_function(receive), member_strategy=LocalAffinityStrategy())
    return Simulation(replace(stage_of(lookup, PresentSeeds), kinds=lambda _: [kind]))


async def call_all(member, message):
    return await asyncio.gather(*(member.request(name, KIND, message, 20) for name in NAMES))


def test_delayed_release_spares_next_activation(monkeypatch):
    claim, grants = Directory.claim, Counter()

    def claim_with_equal_tokens(directory, member_id, kind, identity):
        directory._last_token = before = (1 << 62) + grants[directory, identity]
        admission = claim(directory, member_id, kind, identity)
        grants[directory, identity] += directory._last_token - before
        return admission

    async def start_again(member, name):
        await sim.sleep(sim.random(name).uniform(0, 0.004))
        await member.request(name, KIND, "end", 20)
        await member.request(name, KIND, 0.0, 20)

    async def scenario(_):
        a, b, c = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(3)
        await call_all(b, 0.0)

        c.crash()
        await asyncio.gather(*(start_again(b, name) for name in NAMES))
        await sim.sleep(1)
        await call_all(a, 0.0)

    monkeypatch.setattr(Directory, "claim", claim_with_equal_tokens)
    sim = simulation_of(PartitionIdentityLookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


def test_leavers_entry_spares_other_activation():
    async def scenario(_):
        a, leaving = [await sim.add_member(name, offset_s=0) for name in "ac"]
        await sim.sleep(3)
        await call_all(leaving, 0.0)
        sim.network.cut("n")
        alone = await sim.add_member("n", offset_s=0)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(leaving.request("last", KIND, 9.0, 20))
            await sim.sleep(0.1)
            tasks.create_task(leaving.leave())
            await sim.until(lambda: not leaving.active(KIND).keys() & set(NAMES))
            tokens = await call_all(alone, 0.0)

            sim.network.heal_everything()
            await sim.until(lambda: len(a.cluster.members) == len(alone.cluster.members) == 2)
            await sim.sleep(1)

            assert await call_all(a, 0.0) == tokens

    sim = simulation_of(PartitionIdentityLookup)
    with quiet():
        sim.run(scenario)


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_tokens_grow_across_joins_and_restarts(lookup):
    async def scenario(_):
        a = await sim.add_member("a", offset_s=0)
        first = await call_all(a, "end")
        b = await sim.add_member("b", offset_s=0)
        await sim.sleep(3)
        second = await call_all(a, "end")
        await b.leave()
        await a.leave()
        third = await call_all(await sim.add_member("a", offset_s=0), "end")

        assert all(one < two < three for one, two, three in zip(first, second, third, strict=True))

    sim = simulation_of(lookup)
    with quiet():
        sim.run(scenario)
