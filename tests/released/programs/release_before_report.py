"""Under the partition lookup, a leaving member stops grains before its report of them reaches their new owner."""

import asyncio
import sys

import structlog

from dbgrains import ClusterConfig, Grain, LocalAffinityStrategy, PartitionIdentityLookup, RemoteConfig
from dbgrains.core.cluster.node import Node
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.wire.lookup_pb2 import Chunk

ask = Node.ask


class Worker(Grain):
    async def work(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


async def ask_with_late_reports(node, member, service, message, *more):
    if isinstance(message, Chunk):
        await asyncio.sleep(0.5)
    return await ask(node, member, service, message, *more)


async def work(cluster, identities, seconds):
    await asyncio.gather(*(cluster.grain(Worker, identity, timeout=20).work(seconds) for identity in identities))


async def start(sim):
    leaving, staying = await sim.add_member("leaving"), await sim.add_member("staying")
    await sim.sleep(6)
    leaving.spawn(work(leaving.cluster, ["slow"], 7))
    leaving.spawn(work(leaving.cluster, range(20), 0.3))
    await sim.sleep(0.1)
    Node.ask = ask_with_late_reports
    shutdown = asyncio.ensure_future(leaving.leave())
    await sim.sleep(1)
    started = sim.now
    await staying.process.run(work(staying.cluster, range(20), 0))
    print("the stopped grains respond within a second:", sim.now - started < 1)
    await shutdown


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
stage = Stage(
    kinds=lambda _: [Worker.kind(member_strategy=LocalAffinityStrategy())],
    config=ClusterConfig(),
    links=RemoteConfig(),
    lookup=lambda *_: PartitionIdentityLookup(),
    registry=OrderedRegistry,
)
Simulation(stage).run(start)
