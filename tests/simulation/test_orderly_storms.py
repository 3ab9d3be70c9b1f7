"""Seeded storms without faults where lists have no order: members join and leave at once, while grains are slow."""

from __future__ import annotations

import asyncio
import itertools
import os
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import (
    ClusterConfig,
    ClusterKind,
    ConsistentHashIdentityLookup,
    DbgrainsError,
    GrainCell,
    PartitionIdentityLookup,
    Props,
    RemoteConfig,
    SeedProvider,
    Stopping,
)
from dbgrains.providers.ecs import Ecs
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from dbgrains.testing.simulation.timeline import SimulatedProcess
from tests.simulation.test_ecs_tasks import LateEcs, in_a_task  # noqa: F401
from tests.simulation.test_seeds import Seeds

SEEDS = range(int(os.environ.get("DBGRAINS_STORM_SEEDS", "200")) // 25)
FAILED_ONCE = (0, 1, 23, 43, 107)
KIND = "slow"
NAMES = [f"g{number}" for number in range(16)]
MACHINES = "abcde"
CHANGES = 8


class Slow:
    """A turn takes as many seconds as its message says. Some grains need seconds to stop."""

    async def receive(self, context: GrainCell) -> Any:
        match context.message:
            case Stopping():
                await asyncio.sleep(context.system.random.choice([0, 0, 1, 4]))
            case float(seconds):
                await asyncio.sleep(seconds)
                return True
        return None


class PresentSeeds(Seeds):
    """Gives a process the addresses of the members that stay when it starts."""

    addresses: tuple[str, ...] = ("127.0.0.1:10000",)

    def provider(self, process: SimulatedProcess) -> SeedProvider:
        return SeedProvider(*self.addresses)


async def orderly_changes(sim: Simulation) -> None:
    """Members come and go, and one that has joined always stays. Afterwards all grains answer."""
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
        await member.leave()
        sim.history.note(f"{member.name} has left")
        free.append(member.name)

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
    stage = Stage(
        kinds=lambda sim: [ClusterKind(KIND, Props.from_producer(Slow))],
        config=ClusterConfig(),
        links=RemoteConfig(),
        lookup=lambda *_: lookup(),
    )
    sim = Simulation(replace(stage, registry=registry), seed=seed)
    if registry is LateEcs:
        draw = sim.random("tags")
        sim.registry.delays_s = [draw.uniform(0, 4) for _ in range(2 + CHANGES)]
        monkeypatch.setattr(Ecs, "open", sim.registry.open)
    return sim


@pytest.mark.parametrize("seed", sorted({*SEEDS, *FAILED_ONCE}))
def test_no_grain_runs_twice_while_members_join_and_leave_in_good_order(monkeypatch, seed: int):
    sim = simulation_of(seed, monkeypatch)
    with quiet():
        sim.run(orderly_changes)

    assert not list(one_at_a_time(sim.history)), sim.history.notes
    assert not sim.history.violations
