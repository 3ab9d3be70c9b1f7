"""Call order when the caller's location cache is stale."""

import asyncio
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, RemoteConfig
from dbgrains.testing.simulation.simulation import Simulation, Stage

pytestmark = pytest.mark.slow

COUNT = 50


@pytest.mark.parametrize("pause_s", [0.0002, 0.001])
def test_calls_keep_order_across_stale_location(pause_s: float):
    ran: list[int] = []

    class Log(Grain):
        async def add(self, number: int) -> None:
            ran.append(number)

        async def start(self) -> None: ...

    async def add_all(cluster: Any) -> None:
        async with asyncio.TaskGroup() as calls:
            for number in range(COUNT):
                calls.create_task(cluster.grain(Log, "x").add(number))
                await asyncio.sleep(pause_s)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        old = await simulation.add_member("a")
        client = await simulation.add_client("c")
        await client.process.run(client.cluster.grain(Log, "x").start())
        other = await simulation.add_member("b")
        await simulation.add_member("d")
        await simulation.sleep(8)  # the idle grain is deactivated
        await other.process.run(other.cluster.grain(Log, "x").start())
        assert simulation.owner("x", "log") is not old
        await client.process.run(add_all(client.cluster))

    stage = Stage(kinds=lambda _: [Log.kind(idle_timeout_s=3)], config=ClusterConfig(), links=RemoteConfig())
    Simulation(stage, seed=2).run(scenario)

    assert ran == list(range(COUNT))
