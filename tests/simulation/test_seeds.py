"""Members that know some addresses and nothing else are one cluster again after a cut, however long it was: in virtual
time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dbgrains import PartitionIdentityLookup, SeedProvider
from dbgrains.testing.simulation.simulation import Simulation
from dbgrains.testing.simulation.storm import quiet
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from tests.simulation.scenes import STAGE

CONFIG = replace(STAGE.config, gossip=replace(STAGE.config.gossip, forget_after_s=5.0))

FORGOTTEN_S = 15.0
"""Cut off for so long, the members have forgotten each other."""


class Seeds:
    """Gives each member the address of the first one. There is no database that tells it that it was blocked."""

    def __init__(self, timeline: Timeline) -> None:
        self.is_cut_off = lambda process: False

    def provider(self, process: SimulatedProcess) -> SeedProvider:
        return SeedProvider("127.0.0.1:10000")


SEEDED = replace(STAGE, config=CONFIG, registry=Seeds, lookup=lambda sim, process, storage: PartitionIdentityLookup())


@pytest.mark.parametrize(
    ("cut_off", "for_s", "gone", "replaced"),
    [
        ("a", FORGOTTEN_S, "", ""),
        ("ab", FORGOTTEN_S, "", ""),
        ("b", 5.0, "", "ac"),
        ("b", FORGOTTEN_S, "a", ""),
        ("bc", FORGOTTEN_S, "a", ""),
    ],
    ids=[
        "the seed", "some with the seed", "one, while the others are replaced", "one, and the seed is gone",
        "some, and the seed is gone",
    ],
)  # fmt: skip
def test_parts_of_a_cluster_with_seeds_find_together_after_a_cut(cut_off: str, for_s: float, gone: str, replaced: str):
    names = "abc" if len(cut_off + gone) == 1 else "abcde"

    async def story(sim: Simulation) -> None:
        def agree(*names: str) -> bool:
            return all(len(sim.member(name).cluster.member_list.members) == len(names) for name in names)

        for name in names:
            await sim.add_member(name)
        await sim.until(lambda: agree(*names))
        await sim.sleep(2)  # until each has heard of each
        for name in gone:
            sim.member(name).crash()
        rest = [name for name in names if name not in gone]
        await sim.until(lambda: agree(*rest))

        others = [name for name in rest if name not in cut_off]
        for one in cut_off:
            for other in others:
                sim.network.cut(one, other)
        await sim.sleep(for_s)
        for name in replaced:
            await sim.member(name).leave()
            await sim.add_member(name)
            await sim.sleep(1)
        assert agree(*cut_off)
        assert agree(*others)
        sim.network.heal_everything()

        await sim.until(lambda: agree(*rest), 10)

    with quiet():
        Simulation(SEEDED).run(story)
