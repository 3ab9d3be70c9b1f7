"""`context.request` to an actor on a killed member."""

import asyncio

from dbgrains import Props
from dbgrains.actor.dead_letter import DeadLetterResponse
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_members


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
