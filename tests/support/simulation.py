"""The usual ways to start a simulated cluster, and to run a test's code in it."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable
from datetime import timedelta
from functools import partial
from typing import Any
from unittest.mock import patch

from dbgrains import ActorSystem, Cluster, ClusterConfig, Topics, TopicsConfig
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.testing import cluster_fixture, virtual_clock
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.simulation.simulation import SimulatedClient, SimulatedMember, Simulation, Stage
from dbgrains.testing.virtual_clock import VirtualClock


def plain_stage(*kinds: Any) -> Stage:
    """A stage with the production timeouts, where `Stage` defaults to short ones."""
    return Stage(kinds=lambda _: kinds, config=ClusterConfig())


def topic_stage(
    *kinds: Any, topics: TopicsConfig | None = None, store: Any = None, config: ClusterConfig | None = None
) -> Stage:
    """A stage with the production timeouts and with topics, of which "kept" is persistent."""
    return Stage(
        kinds=lambda _: kinds,
        config=config or ClusterConfig(),
        extensions=lambda _: [Topics(store, topics, keep={"kept": timedelta(days=1)})],
    )


async def start_members(
    sim: Simulation, names: Iterable[str], *, offset_s: float | None = None
) -> list[SimulatedMember]:
    """Open the database and start the members in order. "abc" names three, and `offset_s=0` makes clocks agree."""
    await sim.open_database()
    return [await sim.add_member(name, offset_s=offset_s) for name in names]


async def start_with_client(
    sim: Simulation, names: Iterable[str], *, client: str = "client", offset_s: float | None = None
) -> SimulatedClient:
    """Start the members as `start_members` does, then start and return a client."""
    await start_members(sim, names, offset_s=offset_s)
    return await sim.add_client(client)


def run_on_member[T](
    work: Callable[[Cluster], Coroutine[Any, Any, T]],
    stage: Stage,
    *,
    seed: int = 0,
    members: str = "a",
    settle_s: float = 0,
) -> T:
    """Run `work` on the first member of a new simulation, let `settle_s` pass, and return the result of `work`."""

    async def scenario(sim: Simulation) -> T:
        first, *_ = await start_members(sim, members)
        result = await first.process.run(work(first.cluster))
        await sim.sleep(settle_s)
        return result

    return Simulation(stage, seed=seed).run(scenario)


def on_memory_database(scenario: Callable[[Cluster, MemoryDatabase], Coroutine[Any, Any, None]], *kinds: Any) -> None:
    """Run `scenario` in virtual time with one member and its database, whose hooks can fail single operations."""

    async def main() -> None:
        database = MemoryDatabase(VirtualClock().wall)
        seed = random.randrange(2**32)  # with a seed, the fixture creates the actor system itself
        async with cluster_of(1, kinds=kinds, site=MemorySite(database), config=ClusterConfig(), seed=seed) as fixture:
            async with asyncio.timeout(120):
                await scenario(fixture.members[0], database)

    # On the real clock, the lease would expire whenever a busy machine needs that long for the scenario.
    with patch.object(cluster_fixture, "ActorSystem", partial(ActorSystem, clock=VirtualClock())):
        virtual_clock.run(main())
