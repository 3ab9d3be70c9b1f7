"""A member leaves while slow jobs run, with a backlog behind each. All run once, and those of one grain in order."""

import asyncio
import sys

import structlog

from dbgrains import ClusterConfig, Grain, Reminders, RemoteConfig
from dbgrains.testing import Simulation, Stage

started = {}


class Mailer(Grain):
    async def send(self, number: int, seconds: float) -> None:
        started.setdefault(int(self.context.identity), []).append(number)
        await asyncio.sleep(seconds)


async def store(cluster):
    for identity in range(12):
        for number in range(4):
            await cluster.outbox.call(cluster.grain(Mailer, identity).send, number, 0.1 if number else identity * 0.7)


async def start(sim):
    await sim.open_database()
    leaving, _ = await sim.add_member("leaving"), await sim.add_member("staying")
    client = await sim.add_client("client")
    await sim.sleep(3)
    await client.process.run(store(client.cluster))
    await leaving.leave()
    await sim.sleep(30)
    for identity, numbers in sorted(started.items()):
        print(identity, numbers)


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
stage = Stage(
    kinds=lambda _: [Mailer], config=ClusterConfig(), links=RemoteConfig(), extensions=lambda _: [Reminders()]
)
Simulation(stage).run(start)
