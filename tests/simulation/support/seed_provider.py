"""Simulated members that find each other through `SeedProvider`."""

from dataclasses import replace

from dbgrains import PartitionIdentityLookup, SeedProvider
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from tests.simulation.support.scenarios import STAGE

CONFIG = replace(STAGE.config, gossip=replace(STAGE.config.gossip, forget_after_s=5.0))


class Seeds:
    """Gives each member the address of the first one. No database notifies a member that it was blocked."""

    def __init__(self, timeline: Timeline) -> None:
        self.is_cut_off = lambda process: False

    def provider(self, process: SimulatedProcess) -> SeedProvider:
        return SeedProvider("127.0.0.1:10000")


SEEDED = replace(STAGE, config=CONFIG, registry=Seeds, lookup=lambda sim, process, storage: PartitionIdentityLookup())
