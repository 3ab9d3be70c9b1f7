"""How long grains are unavailable after a fault, with one provider and one lookup."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

from tests.long.chaos.member import now
from tests.long.registries.servers import RealRegistry
from tests.long.registries.site import Site
from tests.long.registries.storm import FROZEN_S

REPEATS: Final = 3
"""For faults of members."""

START: Final = "the first members have joined: all grains answer after"
KILLED: Final = "a member is killed: its grains are back after"
FROZEN: Final = "a member stands still: its grains are back after"


async def times(site: Site, registry: RealRegistry | None) -> AsyncIterator[tuple[str, float]]:
    """Each fault, with the seconds that it cost, as soon as they are known."""
    yield START, await site.answers(site.joined_at)
    for _ in range(REPEATS):
        await _is_well(site)
        at = now()
        site.busiest.kill()
        yield KILLED, await site.answers(at)
    for _ in range(REPEATS):
        await _is_well(site)
        at, member = now(), site.busiest
        member.pause()
        yield FROZEN, await site.answers(at)
        await asyncio.sleep(max(0.0, at + FROZEN_S - now()))
        member.resume()
    if registry is None:
        return
    for what, begin, seconds, end in outages(registry):
        await _is_well(site)
        at = now()
        await asyncio.to_thread(begin)
        await asyncio.sleep(seconds)
        await asyncio.to_thread(end)
        returned = now()  # a server may need long to start
        after_s = await site.answers(returned)
        yield f"the registry {what}: grains are away for", site.longest_silence_s(at)
        yield f"the registry {what}: all grains answer again, after its return", after_s


def outages(registry: RealRegistry) -> list[tuple[str, Callable[[], None], float, Callable[[], None]]]:
    """The faults of the registry, each with its name, how to start it, its duration, and how to end it."""

    def lose_data() -> None:
        registry.kill()
        registry.forget()

    def start_anew() -> None:
        registry.start()
        registry.prepare()

    return [
        ("stands still for 2 s", registry.pause, 2.0, registry.resume),
        ("stands still for 15 s", registry.pause, 15.0, registry.resume),
        ("is killed, and started again after 1 s", registry.kill, 1.0, registry.start),
        ("is killed, and started again after 8 s", registry.kill, 8.0, registry.start),
        ("loses its data, and is started again after 1 s", lose_data, 1.0, start_anew),
    ]


async def _is_well(site: Site) -> None:
    await site.answers(now())
    await site.is_whole()
