"""Slow grains in a simulated cluster whose provider is unordered."""

import asyncio
from typing import Any

from dbgrains import (
    ClusterConfig,
    ClusterKind,
    GrainCell,
    Props,
    RemoteConfig,
    SeedProvider,
    Stopping,
)
from dbgrains.testing.simulation.simulation import Stage
from dbgrains.testing.simulation.timeline import SimulatedProcess
from tests.simulation.support.seed_provider import Seeds

KIND = "slow"
NAMES = [f"g{number}" for number in range(16)]


class Slow:
    """A turn takes as many seconds as its message says. Some grains need seconds to stop."""

    async def receive(self, context: GrainCell) -> Any:
        match context.message:
            case Stopping():
                await asyncio.sleep(context.system.random.choice([0, 0, 1, 4]))
            case float(seconds):
                await asyncio.sleep(seconds)
                return True
        return None


class PresentSeeds(Seeds):
    """Gives a process the addresses of the members that stay when it starts."""

    addresses: tuple[str, ...] = ("127.0.0.1:10000",)

    def provider(self, process: SimulatedProcess) -> SeedProvider:
        return SeedProvider(*self.addresses)


def stage_of(lookup: Any, registry: Any) -> Stage:
    return Stage(
        kinds=lambda sim: [ClusterKind(KIND, Props.from_producer(Slow))],
        config=ClusterConfig(),
        links=RemoteConfig(),
        lookup=lambda *_: lookup(),
        registry=registry,
    )
