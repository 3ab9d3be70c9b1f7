"""A `@group_commit` backlog is applied once after a restart, and a job that crashes its member still backs off."""

import asyncio
import sys

import structlog

from dbgrains import Grain, Reminders, State, group_commit
from dbgrains.testing import Simulation, Stage

crashes = []


class Poll(Grain, transactional=True):
    votes = State(list[int], default_factory=list)

    @group_commit
    async def vote(self, number: int) -> None:
        self.votes.value.append(number)

    @group_commit
    async def crash(self) -> None:
        crashes.append(None)
        await asyncio.sleep(60)

    async def read(self) -> list[int]:
        return self.votes.value


async def start(sim):
    await sim.open_database()
    member, client = await sim.add_member("host"), await sim.add_client("client")
    cluster, run = client.cluster, client.process.run
    for downtime_s in (12, 60):
        poll = cluster.grain(Poll, downtime_s)
        for number in range(200):
            await run(cluster.outbox.call_later(10, poll.vote, number))
        await member.leave()
        await sim.sleep(downtime_s)
        member = await sim.add_member("host")
        await sim.sleep(10)
        print(downtime_s, await run(poll.read()) == list(range(200)))

    await run(cluster.outbox.call(cluster.grain(Poll, "crashing").crash))
    for count in range(30):
        try:
            await sim.until(lambda count=count: len(crashes) > count, timeout_s=20)
        except AssertionError:
            print("backs off")
            return
        member.crash()
        member = await sim.add_member("host")


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
Simulation(Stage(kinds=lambda _: [Poll], extensions=lambda _: [Reminders()])).run(start)
