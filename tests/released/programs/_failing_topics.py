"""Runs an application in virtual time, with topics whose store fails on demand."""

import asyncio
import sys

import structlog

from dbgrains import ClusterConfig, MemorySubscriberStore, StorageUnavailableError, Topics
from dbgrains.testing import Simulation, Stage


class FailingStore(MemorySubscriberStore):
    is_down = False

    def fail_for(self, seconds):
        self.is_down = True
        asyncio.get_running_loop().call_later(seconds, setattr, self, "is_down", False)

    def _raise_if_down(self):
        if self.is_down:
            raise StorageUnavailableError("the database is unavailable")

    async def open(self, topic):
        self._raise_if_down()
        return await super().open(topic)

    async def change(self, *arguments):
        self._raise_if_down()
        return await super().change(*arguments)


def simulate(scenario, config=None):
    """`scenario` gets the simulation, its first member and the store."""
    store = FailingStore()

    async def start(sim):
        await sim.open_database()
        await scenario(sim, await sim.add_member("host"), store)

    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    Simulation(Stage(config=ClusterConfig(), extensions=lambda _: [Topics(store, config)]), seed=1).run(start)


def run(main):
    """`main` gets the member's cluster and the store."""
    simulate(lambda _, member, store: member.process.run(main(member.cluster, store)))


async def show(context):
    print("got", context.message)
