"""Races that test a directory owner's guarantee, and that randomized fault tests seldom hit."""

import asyncio
from collections.abc import Callable
from typing import Final

from dbgrains.interfaces.plugins import IdentityLookup
from tests.simulation.support.lookup_registry import LEASE, RegistryCluster, RegistryMember

MANY: Final = [f"r{number}" for number in range(150)]
NEWS_S: Final = 2 * LEASE.renew_interval_s
"""Within this time everybody who can has heard of a change."""

HANDED_OVER_S: Final = 2.5
"""Within this time all have told the new owners, where messages that go astray are repeated after a second."""


async def changes_while_many_start(seed: int, make_lookup: Callable[[], IdentityLookup]) -> RegistryCluster:
    """Members join and leave while one member activates many grains. Then another gets requests for the same grains."""
    cluster = await _start_cluster(seed, make_lookup)
    cluster.latency_s = 0.02  # so that many replies are in flight when the update arrives
    draw = cluster.random

    async def change() -> None:
        newcomer = await cluster.join()
        await asyncio.sleep(draw.uniform(0.05, 0.3))
        if draw.random() < 0.7:
            newcomer.leaving = True
            await newcomer.leave()

    async def call_later(name: str) -> None:
        await asyncio.sleep(draw.uniform(0, 0.4))
        await one.call(name)

    for _ in range(3):
        one, other = draw.sample(cluster.alive(), 2)
        await asyncio.gather(change(), *(call_later(name) for name in MANY))
        await asyncio.gather(*(other.call(name) for name in MANY))
        cluster.judge()
        for member in cluster.alive():
            for grain in member.activations():
                member.passivate(grain)
        await asyncio.sleep(0.2)
    return await _ended(cluster)


async def guest_whom_one_member_never_saw(seed: int, make_lookup: Callable[[], IdentityLookup]) -> RegistryCluster:
    """A member joins and leaves while another gets no updates, so the latter's grains change directory owner twice."""
    cluster = await _start_cluster(seed, make_lookup)
    holder, *others = cluster.alive()
    for name in MANY:
        await holder.call(name)
    holder.cut_off = True
    guest = await cluster.join()
    await asyncio.sleep(NEWS_S)
    guest.leaving = True
    await guest.leave()
    holder.cut_off = False
    await asyncio.sleep(NEWS_S)
    for member in others:
        await asyncio.gather(*(member.call(name) for name in MANY))
    cluster.judge()
    return await _ended(cluster)


async def newcomer_whom_one_member_never_reaches(
    seed: int, make_lookup: Callable[[], IdentityLookup]
) -> RegistryCluster:
    """A member joins that one of the others can never reach. Every grain must still respond."""
    cluster = await _start_cluster(seed, make_lookup)
    one = cluster.random.choice(cluster.alive())
    for name in MANY:
        await one.call(name)
    newcomer = RegistryMember(cluster, "newcomer")
    cluster.cuts.add(frozenset((one.name, newcomer.name)))
    cluster.members.append(newcomer)
    await newcomer.start()
    await asyncio.sleep(HANDED_OVER_S)
    for name in MANY:
        if (answer := await cluster.request(name, within_s=1.0)) != "ok":
            cluster.violations.append(f"{name} waits for two members that don't reach each other: {answer}")
    for member in (one, newcomer):  # grains are released across the partition too, and reactivate anywhere
        for grain in member.activations():
            member.passivate(grain)
    await asyncio.sleep(HANDED_OVER_S)
    for name in MANY:
        if (answer := await cluster.request(name, within_s=1.0)) != "ok":
            cluster.violations.append(f"{name} is looked for where it has ended: {answer}")
    cluster.judge()
    return await _ended(cluster)


async def _start_cluster(seed: int, make_lookup: Callable[[], IdentityLookup]) -> RegistryCluster:
    """Three members that agree."""
    cluster = RegistryCluster(seed, make_lookup)
    for _ in range(3):
        await cluster.join()
    await asyncio.sleep(NEWS_S)
    return cluster


async def _ended(cluster: RegistryCluster) -> RegistryCluster:
    for member in cluster.members:
        if not member.crashed:
            member.crash()
            await member.lookup.stop()
    return cluster
