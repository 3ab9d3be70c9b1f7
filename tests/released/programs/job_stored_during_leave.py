"""A client stores jobs in a slow database, through a member that leaves gracefully."""

import asyncio
import sys

import structlog

from dbgrains import ClusterConfig, Grain, Reminders, RemoteConfig
from dbgrains.testing import Simulation, Stage
from tests.released.programs._one_member import outcome_of

sent = []


class Mailer(Grain):
    async def send(self, number: int) -> None:
        sent.append(number)


async def store(cluster, first):
    errors = []
    for number in range(first, first + 10):
        outcome = await outcome_of(cluster.outbox.call_later(20, cluster.grain(Mailer, number).send, number))
        if isinstance(outcome, str) and outcome.endswith("Error"):
            errors.append(outcome)
    return errors


async def start(sim):
    await sim.open_database()
    leaving, _ = await sim.add_member("leaving"), await sim.add_member("staying")
    client = await sim.add_client("client")
    await sim.sleep(3)
    [jobs] = [one.store for one in leaving.cluster.extensions if isinstance(one, Reminders)]
    set_entry = jobs.set

    async def set_slowly(*args, **kwargs):
        await asyncio.sleep(0.3)
        return await set_entry(*args, **kwargs)

    jobs.set = set_slowly
    storing = [client.spawn(store(client.cluster, first)) for first in range(0, 80, 10)]
    await sim.sleep(0.1)
    await leaving.leave()
    await sim.sleep(30)
    print("errors:", sorted({error for task in storing for error in task.result()}))
    print("each job ran once:", sorted(sent) == list(range(80)))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
stage = Stage(
    kinds=lambda _: [Mailer], config=ClusterConfig(), links=RemoteConfig(), extensions=lambda _: [Reminders()]
)
Simulation(stage).run(start)
