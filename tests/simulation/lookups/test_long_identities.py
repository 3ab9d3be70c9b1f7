"""Messages of the partition lookup with long identities, over links that take only small messages."""

import asyncio
from dataclasses import replace

from dbgrains import ClusterConfig, PartitionIdentityLookup, RemoteConfig
from dbgrains.config import GossipConfig
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.lookups.unordered import KIND, stage_of


def test_handover_fits_smallest_message_limit():
    stage = replace(
        stage_of(PartitionIdentityLookup, OrderedRegistry),
        config=ClusterConfig(gossip=GossipConfig(message_bytes_max=16 * 1024)),
        links=RemoteConfig(message_bytes_max=64 * 1024),
    )

    async def scenario(sim):
        first = await sim.add_member("a")
        await asyncio.gather(*(first.request(f"{number:01000}", KIND, 0.0, 30) for number in range(200)))

        second = await sim.add_member("b")

        await sim.until(lambda: not second.cluster.lookup.trouble, 5)

    with quiet():
        Simulation(stage).run(scenario)
