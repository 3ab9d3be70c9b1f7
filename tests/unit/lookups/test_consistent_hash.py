"""The timeout for grains that migrate because the consistent hash has changed their owner."""

import asyncio

import pytest

from dbgrains.lookups import consistent_hash
from dbgrains.lookups.consistent_hash import DRAIN_TIMEOUT_S, ConsistentHashIdentityLookup
from dbgrains.testing import virtual_clock
from dbgrains.testing.waiting import until
from tests.simulation.support.lookup_members import KIND, Grain
from tests.simulation.support.lookup_registry import SLOTS, RegistryCluster, RegistryMember

NAMES = [f"n{number}" for number in range(40)]


@pytest.mark.parametrize(("goodbye_s", "cut_off"), [(1.0, False), (DRAIN_TIMEOUT_S + 1.0, True)])
def test_each_move_has_own_timeout(goodbye_s: float, cut_off: bool, monkeypatch: pytest.MonkeyPatch):
    """
    Goal: a member with many grains to deactivate must not cancel healthy ones.
    Method: two grains stop at a time, and each takes a second. Together they exceed the timeout for one grain.
    """
    dropped: list[Grain] = []
    end, drop = RegistryMember._end, RegistryMember.drop

    async def end_slowly(member: RegistryMember, grain: Grain) -> None:
        await asyncio.sleep(goodbye_s)
        await end(member, grain)

    def drop_and_tell(member: RegistryMember, grain: Grain, reason: str) -> None:
        dropped.append(grain)
        drop(member, grain, reason)

    async def scenario() -> None:
        cluster = RegistryCluster(7, lambda: ConsistentHashIdentityLookup(slots=SLOTS))
        cluster.wandering = 0.0
        member = await cluster.join()
        for name in NAMES:
            assert await cluster.request(name, within_s=5.0) == "ok"
        newcomer = await cluster.join()
        await until(lambda: newcomer.member in member.topology.members)
        moving = {name for name in NAMES if member.choose_member(KIND, name) == newcomer.member}
        began = cluster.now

        await until(lambda: not moving & member.active.keys(), 60.0)

        assert cluster.now - began > DRAIN_TIMEOUT_S
        assert len(dropped) == (len(moving) if cut_off else 0)
        for one in cluster.members:
            one.crash()
            await one.lookup.stop()

    monkeypatch.setattr(consistent_hash, "DEACTIVATING_MAX", 2)
    monkeypatch.setattr(RegistryMember, "_end", end_slowly)
    monkeypatch.setattr(RegistryMember, "drop", drop_and_tell)
    virtual_clock.run(scenario())
