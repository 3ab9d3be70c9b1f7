"""A process with incompatible settings fails to start and does not affect the members."""

import asyncio
from dataclasses import replace

import pytest

from dbgrains import HandshakeError, PartitionIdentityLookup
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.scenarios import LEASE, STAGE

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("members", "misfits"), [("a", "xy"), ("ab", "xyz")])
def test_concurrent_mismatches_harm_no_member(members: str, misfits: str):
    config = replace(STAGE.config, lease=replace(LEASE, quarantine_s=LEASE.quarantine_s + 1))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        there = [await sim.add_member(name) for name in members]
        await sim.until(lambda: all(len(one.cluster.members) == len(members) for one in there))
        ids = [one.id for one in there]

        wrong = [sim.make_member(name, config=config) for name in misfits]
        starts = [one.process.run(one.cluster.start_member()) for one in wrong]
        results = await asyncio.gather(*starts, return_exceptions=True)
        await sim.sleep(5)

        assert [type(result) for result in results] == [HandshakeError] * len(misfits)
        assert [one.id for one in there if one.is_running] == ids

    with quiet():
        Simulation(STAGE).run(scenario)


@pytest.mark.parametrize("members", ["a", "abc"])
def test_mismatch_is_rejected_before_registration(members: str):
    """Grains would move to it, and wait there."""
    stage = replace(STAGE, registry=OrderedRegistry, lookup=lambda *_: PartitionIdentityLookup())
    config = replace(STAGE.config, lease=replace(LEASE, quarantine_s=LEASE.quarantine_s + 1))

    async def scenario(sim: Simulation) -> None:
        there = [await sim.add_member(name) for name in members]
        await sim.until(lambda: all(len(one.cluster.members) == len(members) for one in there))
        assert isinstance(sim.registry, OrderedRegistry)
        before = sim.registry.look()

        misfit = sim.make_member("x", config=config)
        with pytest.raises(HandshakeError, match="quarantine"):
            await misfit.process.run(misfit.cluster.start_member())

        assert sim.registry.look() == before

    with quiet():
        Simulation(stage).run(scenario)


@pytest.mark.parametrize("members", ["ab", "abc"])
def test_returning_outdated_member_stops_no_others(members: str):
    config = replace(STAGE.config, lease=replace(LEASE, quarantine_s=LEASE.quarantine_s + 1))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        former = await sim.add_member("x")
        former.pause(3.0)
        await sim.sleep(1.5)  # until it is not listed
        there = []
        for name in members:
            there.append(sim.make_member(name, config=config))
            await there[-1].process.run(there[-1].cluster.start_member())
        ids, former_id = [one.id for one in there], former.id

        await sim.until(lambda: any(one.cluster.state is not ClusterState.RUNNING for one in (*there, former)))

        assert [one.id for one in there if one.is_running] == ids
        assert any(former_id in one.cluster.block_list for one in there)

    with quiet():
        Simulation(STAGE).run(scenario)
