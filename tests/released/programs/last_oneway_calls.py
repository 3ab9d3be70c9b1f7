"""The last member shuts down a second after its peer has crashed, and `on_stopping` calls that peer's grains."""

import asyncio
import sys

import structlog

from dbgrains import ClusterConfig, Grain, LocalAffinityStrategy, RemoteConfig, oneway
from dbgrains.testing import Simulation, Stage

notes = []


class Log(Grain):
    async def open(self) -> None: ...

    @oneway
    async def note(self) -> None:
        notes.append(self.context.identity)


class Session(Grain):
    async def open(self) -> None: ...

    async def on_stopping(self) -> None:
        await self.context.grain(Log, self.context.identity).note()


async def open_all(cluster, kind):
    await asyncio.gather(*(cluster.grain(kind, number).open() for number in range(40)))


async def start(sim):
    await sim.open_database()
    crashing, last = await sim.add_member("crashing"), await sim.add_member("last")
    await sim.sleep(10)
    await crashing.process.run(open_all(crashing.cluster, Log))
    await last.process.run(open_all(last.cluster, Session))
    crashing.crash()
    await sim.sleep(1)
    await last.leave()
    print("every call has run once:", sorted(map(int, notes)) == list(range(40)))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
kinds = [grain.kind(member_strategy=LocalAffinityStrategy()) for grain in (Session, Log)]
Simulation(Stage(kinds=lambda _: kinds, config=ClusterConfig(), links=RemoteConfig()), seed=1).run(start)
