"""Kill and freeze members and their registry at random, while checking for duplicate activations."""

import asyncio
import random
from typing import Final

from tests.long.chaos.member import now
from tests.long.registries.servers import RealRegistry
from tests.long.registries.site import NODES, Site

ROUNDS: Final = 12

FROZEN_S: Final = 8.0
"""Longer than the lease of a member."""


async def storm(site: Site, registry: RealRegistry | None = None, *, rounds: int = ROUNDS, seed: int = 0) -> float:
    """In each round, fail one or two members and sometimes the registry at nearly the same time, then await recovery.

    Returns the longest time for which a grain was unavailable.
    """
    draw, begun = random.Random(seed), now()
    for _ in range(rounds):
        faults = []
        for node in draw.sample(NODES, draw.choice((1, 1, 2))):
            frozen_s = draw.choice((0.0, draw.uniform(0.2, FROZEN_S)))
            faults.append(_fail(site, node, after_s=draw.uniform(0, 2), frozen_s=frozen_s))
        if registry is not None and draw.random() < 0.3:
            faults.append(_freeze(registry, draw.uniform(0.2, FROZEN_S)))
        await asyncio.gather(*faults)
        await site.answers(now())
        await site.is_whole()
    return site.longest_silence_s(begun)


async def _fail(site: Site, node: str, *, after_s: float, frozen_s: float) -> None:
    """Freeze a member for a while, or kill it if the duration is 0."""
    await asyncio.sleep(after_s)
    process = site.members[node]
    if not frozen_s:
        process.kill()
        return
    process.pause()
    await asyncio.sleep(frozen_s)
    process.resume()


async def _freeze(registry: RealRegistry, seconds: float) -> None:
    registry.pause()
    await asyncio.sleep(seconds)
    registry.resume()
