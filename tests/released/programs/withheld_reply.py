"""A subscriber finishes a batch while the topic's lease has lapsed, and later another one raises."""

import asyncio
import sys

import structlog

from dbgrains import BatchingProducerConfig, ClusterConfig, MemorySubscriberStore, Topics
from dbgrains.testing import Simulation, Stage
from tests.released.programs._one_member import outcome_of


async def work_for(context):
    await asyncio.sleep(float(context.message))


async def scenario(sim):
    await sim.open_database()
    member = await sim.add_member("host")

    async def main():
        await member.cluster.subscribe("room", work_for)
        producer = member.cluster.batching_producer("room", BatchingProducerConfig(wait_for="delivered"))

        async def produce(message):
            return await producer.produce(message)

        await produce("0")
        sim.primary.is_refusing = True
        asyncio.get_running_loop().call_later(4.4, sim.primary.resume)
        for message in ("4.1", "0", "no number", "0"):
            print(message, await outcome_of(produce(message)))

    await member.process.run(main())


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
Simulation(Stage(config=ClusterConfig(), extensions=lambda _: [Topics(MemorySubscriberStore())]), seed=1).run(scenario)
