"""A shutdown stores the changes from before and after `prepare_to_leave`, and those of `on_stopping`."""

from tests.released.programs._one_member import simulate
from tests.released.programs._page import Page


class Closing(Page):
    async def on_stopping(self) -> None:
        await self.view(3600)


async def view(cluster):
    await cluster.grain(Closing, "home").view(3600)
    cluster.prepare_to_leave()
    await cluster.grain(Closing, "home").view(3600)


async def scenario(sim, member):
    await member.process.run(view(member.cluster))
    await member.leave()
    successor = await sim.add_member("successor")
    print(await successor.process.run(successor.cluster.grain(Closing, "home").count()))


simulate(scenario, Closing)
