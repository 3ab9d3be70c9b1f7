"""A job stores itself without a delay, and then with one. Each link runs once, and none is early."""

import asyncio
import sys

import structlog

from dbgrains import ClusterConfig, Grain, Reminders, State
from dbgrains.testing import Simulation, Stage


class Poller(Grain, transactional=True):
    rounds = State(list[int], default_factory=list)

    async def poll(self, left: int, delay_s: float) -> None:
        self.rounds.value.append(left)
        if left:
            await self.outbox.options(key="poll").call_later(delay_s, self.poll, left - 1, delay_s)

    async def read(self) -> list[int]:
        return self.rounds.value


async def main(cluster):
    now = asyncio.get_running_loop().time
    for delay_s in (0, 0.1, 2):
        poller, began = cluster.grain(Poller, str(delay_s)), now()
        await poller.poll(10, delay_s)
        while len(await poller.read()) < 11:
            await asyncio.sleep(0.05)
        print(delay_s, now() - began >= 10 * delay_s, await poller.read())


async def start(sim):
    await sim.open_database()
    member = await sim.add_member("host")
    await member.process.run(main(member.cluster))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
Simulation(Stage(kinds=lambda _: [Poller], config=ClusterConfig(), extensions=lambda _: [Reminders()])).run(start)
