"""A message crashes the member of its grain, which may also host the topic."""

import asyncio

import pytest

from dbgrains import Grain, Outcome, Topics
from dbgrains.pubsub.rules import LOSSES_MAX
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.support.parameters import thorough_after_first


class Gallery:
    """A cluster whose supervisor replaces each member that starts to handle "bomb"."""

    def __init__(self, seed):
        self.seed, self.victims, self.handled, self.members, self.restarts = seed, set(), set(), [], 0
        gallery = self

        class Thumbnails(Grain):
            async def on_receive(self, image: str) -> None:
                if image == "bomb":
                    gallery.victims.add(self.context.system.id)
                    await asyncio.Event().wait()
                gallery.handled.add(image)

        self.kind = Thumbnails

    def run(self, scenario):
        stage = Stage(kinds=lambda _: [self.kind], extensions=lambda _: [Topics(keep={"images": 86_400})])
        with quiet():
            Simulation(stage, seed=self.seed).run(scenario)

    async def start(self, sim, count, images):
        await sim.open_database()
        self.members = [await sim.add_member(f"member{number}") for number in range(count)]
        cluster, run = self.members[0].cluster, self.members[0].process.run
        await run(cluster.subscribe("images", cluster.grain(self.kind, "one")))
        await run(cluster.publisher().publish_batch("images", images))

    async def supervise(self, sim):
        """Restart members until none has crashed for a minute."""
        quiet_s = 0
        while quiet_s < 60 and self.restarts < 20:
            await sim.sleep(1)
            quiet_s += 1
            for member in [one for one in self.members if one.id in self.victims]:
                member.crash(power=False)
                self.members.remove(member)
                self.members.append(await sim.add_member(f"restart{self.restarts}"))
                self.restarts, quiet_s = self.restarts + 1, 0


@pytest.mark.gate
@pytest.mark.parametrize(("members", "seed"), thorough_after_first([(1, 0), (2, 1), (2, 2), (3, 3)]))
def test_only_the_poison_message_becomes_a_dead_letter(members, seed):
    gallery = Gallery(seed)

    async def scenario(sim):
        await gallery.start(sim, members, ["a", "b", "bomb", "c"])

        await gallery.supervise(sim)

        cluster, run = gallery.members[0].cluster, gallery.members[0].process.run
        letter = (await run(anext(cluster.messages("dead-letters", start="first")))).value
        assert (letter.message, letter.outcome) == ("bomb", Outcome.MAY_HAVE_RUN)
        assert gallery.handled == {"a", "b", "c"}
        assert LOSSES_MAX <= gallery.restarts <= LOSSES_MAX + 2
        assert not [key for key in await sim.topics.log.positions("images") if key.startswith("losses:")]

    gallery.run(scenario)
