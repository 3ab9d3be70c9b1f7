"""Processes that start concurrently behind a misconfigured firewall and can reach each other, in virtual time."""

import asyncio
from dataclasses import replace
from itertools import product

import pytest

from dbgrains import ClusterConfig, LeaseConfig, PartitionIdentityLookup, RemoteConfig, UnreachableError
from dbgrains.testing.simulation.simulation import Simulation, simulated_config
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.ecs import call_some, in_a_task, simulation  # noqa: F401
from tests.simulation.support.redis_members import RedisRegistry, open_list
from tests.simulation.support.scenarios import STAGE
from tests.simulation.support.seed_provider import SEEDED

pytestmark = pytest.mark.slow


@pytest.fixture(params=["seeds", "ecs"])
def unordered(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    if request.param == "ecs":
        return simulation(monkeypatch, [2] * 5, PartitionIdentityLookup)
    return Simulation(replace(SEEDED, config=simulated_config(LeaseConfig())))


@pytest.mark.thorough
def test_unreachable_group_cannot_join(unordered: Simulation):
    async def scenario(sim: Simulation) -> None:
        members = [await sim.add_member(name) for name in "ab"]
        ids = {member.id for member in members}
        await sim.sleep(9)
        for old, new in product("ab", "xyz"):
            sim.network.reject(old, new)

        ends = await asyncio.gather(*(sim.add_member(name) for name in "xyz"), return_exceptions=True)

        assert [type(end) for end in ends] == [UnreachableError] * 3
        await sim.until(lambda: all({one.id for one in member.cluster.members} == ids for member in members), 15)
        await call_some(members[0], 10)

    with quiet():
        unordered.run(scenario)


def test_all_members_start_concurrently(unordered: Simulation):
    async def scenario(sim: Simulation) -> None:
        members = await asyncio.gather(*(sim.add_member(name) for name in "abcde"))

        await sim.until(lambda: all(len(member.cluster.members) == 5 for member in members))
        await call_some(members[0])

    with quiet():
        unordered.run(scenario)


@pytest.mark.thorough
@pytest.mark.parametrize("lookup", [None, PartitionIdentityLookup])
@pytest.mark.parametrize(("running", "newcomers"), [("abc", "xy"), ("ab", "xy")], ids=["fewer", "as many"])
def test_isolated_newcomers_evict_no_member(lookup, running, newcomers):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        open_list(sim)
        members = [await sim.add_member(name, offset_s=0) for name in running]
        ids = {member.id for member in members}
        await sim.sleep(9)
        for old, new in product(running, newcomers):
            sim.network.cut(old, new)

        await asyncio.gather(*(sim.add_member(name, offset_s=0) for name in newcomers))
        await sim.sleep(70)

        assert {member.id for member in members if member.is_running} == ids
        await call_some(members[0], 15)

    stage = replace(STAGE, config=ClusterConfig(), links=RemoteConfig(), registry=RedisRegistry)
    with quiet():
        Simulation(stage if lookup is None else replace(stage, lookup=lambda *_: lookup())).run(scenario)


@pytest.mark.thorough
def test_unreachable_group_cannot_join_paused_cluster(unordered: Simulation):
    async def scenario(sim: Simulation) -> None:
        members = [await sim.add_member(name) for name in "ab"]
        await sim.sleep(9)
        for old, new in product("ab", "xyz"):
            sim.network.reject(old, new)
        starts = asyncio.gather(*(sim.add_member(name) for name in "xyz"), return_exceptions=True)
        await sim.sleep(4)

        for member in members:
            member.pause(2)

        assert [type(end) for end in await starts] == [UnreachableError] * 3

    with quiet():
        unordered.run(scenario)


def test_unreachable_newcomer_fails_no_call_with_seeds():
    async def scenario(sim: Simulation) -> None:
        members = [await sim.add_member(name) for name in "ab"]
        await sim.until(lambda: len(members[0].cluster.members) == 2)
        for old in "ab":
            sim.network.reject(old, "x")
        start = asyncio.ensure_future(sim.add_member("x"))

        while not start.done():
            await call_some(members[0], 1)
            assert len(members[0].cluster.members) == 2
            await sim.sleep(0.5)

        assert isinstance(start.exception(), UnreachableError)

    with quiet():
        Simulation(replace(SEEDED, config=simulated_config(LeaseConfig()))).run(scenario)


def test_blocked_unreachable_process_names_address():
    async def scenario(sim: Simulation) -> None:
        for old in "ab":
            await sim.add_member(old)
            sim.network.reject(old, "x")
        await sim.sleep(3)

        with pytest.raises(UnreachableError, match=r"connect to its address 127\.0\.0\.1:\d+"):
            await sim.add_member("x")

    with quiet():
        Simulation(replace(STAGE, config=ClusterConfig())).run(scenario)
