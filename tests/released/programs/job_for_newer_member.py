"""In a rolling deployment, a job has a new argument. With `attempts`, even its first attempt records its start."""

import sys

import structlog

from dbgrains import Grain, Reminders
from dbgrains.testing import Simulation, Stage

added = []


class OldCart(Grain, kind="cart"):
    async def add(self, sku: str) -> None: ...


class NewCart(Grain, kind="cart"):
    async def add(self, sku: str, gift: bool = False) -> None:
        added.append((sku, gift))


async def start(sim):
    await sim.open_database()
    await sim.add_member("older")
    client = await sim.add_client("client")
    cluster, run = client.cluster, client.process.run
    await run(cluster.grain(OldCart, "ada").add("tea"))
    kinds[:] = [NewCart]
    await sim.add_member("newer")
    await sim.sleep(3)
    stored = sim.now
    await run(cluster.outbox.options(attempts=3).call(cluster.grain(NewCart, "ada").add, "cup", True))
    await sim.until(lambda: added)
    print("started without backoff:", sim.now - stored < 0.5)
    await sim.sleep(10)
    print(added)


kinds = [OldCart]
structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Reminders()])).run(start)
