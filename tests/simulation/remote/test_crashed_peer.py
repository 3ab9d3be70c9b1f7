"""Requests to a peer that has crashed, and the warning about its lost streams."""

import asyncio

import pytest

from dbgrains import Grain, Props
from dbgrains.actor.dead_letter import DeadLetterResponse
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.support.operator_events import logged
from tests.support.simulation import start_members

pytestmark = pytest.mark.slow


def test_unsent_requests_get_dead_letter_response():
    heard = []

    async def spawn(member, receive):
        return member.system.root.spawn(Props.from_function(receive, messages_only=True))

    async def scenario(sim):
        here, there, _ = await start_members(sim, "abc")
        worker = await there.process.run(spawn(there, lambda _: "done"))

        def ask(context):
            if context.message == "ask":
                context.request(worker, "work")
            else:
                heard.append(context.message)

        asker = await here.process.run(spawn(here, ask))

        async def send(count):
            for _ in range(count):
                here.system.root.send(asker, "ask")
                await asyncio.sleep(0.1)

        await here.process.run(send(1))
        there.crash()
        await sim.sleep(0.2)
        await here.process.run(send(40))
        await sim.sleep(30)
        return worker

    worker = Simulation(Stage(kinds=lambda _: []), seed=1).run(scenario)

    assert heard == ["done"] + [DeadLetterResponse(worker)] * 40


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
