"""`Topics` of a stage need no store, as in `cluster_of`."""

import asyncio
from datetime import timedelta

from dbgrains import Topics
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.support.operator_events import logged
from tests.support.simulation import start_with_client

STAGE = Stage(extensions=lambda sim: [Topics(keep={"payments": timedelta(days=7)})])


async def scenario(sim: Simulation) -> tuple[str, str]:
    client = await start_with_client(sim, ["one", "two"])
    await client.process.run(client.cluster.publisher().publish("payments", "tea"))
    owner = sim.owner("payments", "dbgrains.topic")
    assert owner is not None
    owner.crash()

    async def read() -> tuple[str, str]:
        message = await asyncio.wait_for(anext(client.cluster.messages("payments", start="first")), 20)
        return message.value, message.position

    return await client.process.run(read())


def test_retained_message_survives_deterministically():
    first, second = (Simulation(STAGE, seed=1).run(scenario) for _ in range(2))

    assert first[0] == "tea"
    assert first == second


def test_simulation_end_fails_no_producer():
    with logged() as events:
        Simulation(STAGE, seed=1).run(scenario)

    assert "connection lost" in events
    assert "producer failed" not in events
