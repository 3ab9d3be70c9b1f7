"""A process has several streams to each peer, and warns once when they are lost."""

from __future__ import annotations

import pytest

from dbgrains import Grain
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.support.operator_events import logged


class Bell(Grain):
    async def ring(self) -> None: ...


@pytest.mark.parametrize("kills", [1, 2])
def test_crash_and_unreachability_are_logged_once(kills: int):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        one = await sim.add_member("one")
        for kill in range(kills):
            other = await sim.add_member(f"other{kill}")
            await sim.sleep(3)
            for number in range(20):
                await one.process.run(one.cluster.grain(Bell, f"{kill}-{number}").ring())
            other.crash()
            await sim.sleep(30)

    with logged() as events:
        Simulation(Stage(kinds=lambda sim: [Bell]), seed=1).run(scenario)

    assert (events.count("connection lost"), events.count("peer cannot be reached")) == (kills, kills)
