"""A forwarded message is handled by its receiver, even if another turn has already responded to it."""

import asyncio
from functools import partial

import pytest

from dbgrains import ClusterConfig, ClusterKind, Context, Props, Started, Topics
from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.mailbox import bounded
from dbgrains.testing.simulation.simulation import Simulation, Stage

pytestmark = pytest.mark.slow

NUMBERS = list(range(20))


class Front:
    """Forwards each number to a slow child. Then it answers, or forwards the number to a fast child as well."""

    def __init__(self, handled: list[int], room: int, then: str) -> None:
        self.handled, self.room, self.then = handled, room, then

    async def receive(self, context: Context) -> object:
        if isinstance(context.message, Started):
            self.slow = context.spawn(Props.from_function(self.work).with_mailbox(bounded(self.room, "wait")))
            self.fast = context.spawn(Props.from_function(lambda _: None))
        elif isinstance(context.message, int):
            await asyncio.sleep(0.001)
            context.forward(self.slow)
            if self.then == "answers":
                return "thanks"
            context.forward(self.fast)
        return None

    async def work(self, context: Context) -> None:
        if isinstance(context.message, int):
            await asyncio.sleep(2)
            self.handled.append(context.message)


@pytest.mark.parametrize("room", [2, 100])
@pytest.mark.parametrize("then", ["answers", "forwards again"])
def test_topic_message_reaches_each_forward_target(then: str, room: int) -> None:
    handled: list[int] = []

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")

        async def publish() -> None:
            front = member.cluster.system.root.spawn(Props.from_producer(partial(Front, handled, room, then)))
            await member.cluster.subscribe("numbers", front)
            await member.cluster.publisher().publish_batch("numbers", NUMBERS)

        await member.process.run(publish())
        await sim.sleep(45)

    Simulation(Stage(config=ClusterConfig(), extensions=lambda _: [Topics()])).run(scenario)

    assert handled == NUMBERS


def test_keyed_request_is_handled_or_dead_lettered() -> None:
    handled: list[int] = []
    dead: list[object] = []
    kind = ClusterKind("front", Props.from_producer(partial(Front, handled, 2, "answers")))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")

        async def ask() -> None:
            member.cluster.system.event_stream.subscribe(DeadLetter, lambda letter: dead.append(letter.message))
            for number in NUMBERS:
                await member.cluster.request("x", "front", number, idempotency_key=str(number))

        await member.process.run(ask())
        await sim.sleep(45)

    Simulation(Stage(kinds=lambda _: [kind], config=ClusterConfig())).run(scenario)

    assert handled + dead == NUMBERS
