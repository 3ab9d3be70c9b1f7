"""The work caused by a membership change is time-sliced, so that it does not block the event loop."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from dbgrains.concurrency.time_slice import ITEMS_PER_STEP, TURNS_PER_STEP, paced
from dbgrains.config import ClusterConfig, LeaseConfig
from dbgrains.core.activation.lifecycle.deactivate import ActivationStopper
from dbgrains.errors import RequestError
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.handover.rules import CHUNK_COUNT_MAX, Ownership
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.model.identity import ClusterIdentity
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.conformance.lookup_grains import MESSAGES, Add, Nap, Witness, grain_kind
from dbgrains.testing.waiting import until

pytestmark = pytest.mark.slow

MANY = 1_500
LOOKUPS = [PartitionIdentityLookup, ConsistentHashIdentityLookup]


class Steps:
    """The most that was done between two iterations of the event loop."""

    def __init__(self) -> None:
        self.most = 0
        self._now = 0

    def counted(self, work: Callable[..., Any]) -> Callable[..., Any]:
        def count(*args: Any, **kwargs: Any) -> Any:
            self._now += 1
            self.most = max(self.most, self._now)
            return work(*args, **kwargs)

        return count

    @asynccontextmanager
    async def watched(self) -> AsyncIterator[None]:
        async def tick() -> None:
            while True:
                self._now = 0
                await asyncio.sleep(0)

        task = asyncio.create_task(tick())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def test_slices_keep_order_and_yield():
    steps = Steps()
    visit = steps.counted(lambda item: item)

    async with steps.watched():
        seen = [visit(item) async for item in paced(range(1_000), 64)]

    assert seen == list(range(1_000))
    assert steps.most <= 64


@pytest.mark.thorough
@pytest.mark.parametrize("make", LOOKUPS)
async def test_join_and_leave_do_not_block_loop(make: type, monkeypatch: pytest.MonkeyPatch):
    """
    Goal: a membership change blocks the event loop for only one slice at a time, with any number of activations.
    Method: all members share one loop. In each iteration count the owner lookups (one per activation and per entry
    handed over) and the deactivations that start.
    """
    owners, ends = Steps(), Steps()
    monkeypatch.setattr(Ownership, "owner_of", owners.counted(Ownership.owner_of))
    monkeypatch.setattr(ActivationStopper, "passivate", ends.counted(ActivationStopper.passivate))
    kinds = [grain_kind("user", Witness(), local_affinity=True)]
    # A busy machine must not exhaust the lease or the leave's timeout, which drops all remaining activations.
    config = replace(ClusterConfig.for_tests(), lease=LeaseConfig.failover(), shutdown_timeout_s=60)
    async with cluster_of(3, kinds=kinds, messages=MESSAGES, site=MemorySite(lookup=make), config=config) as cluster:
        for number in range(MANY):
            await cluster.members[number % 3].request(str(number), "user", Add(), 30.0)
        owners.most = 0

        async with owners.watched(), ends.watched():
            await cluster.add_member()
            await cluster.leave(cluster.members[0])
            owners_most, ends_most = owners.most, ends.most

    members = 4
    assert 0 < ends_most <= members * TURNS_PER_STEP
    assert 0 < owners_most <= members * (2 * ITEMS_PER_STEP + 2 * CHUNK_COUNT_MAX)


@pytest.mark.parametrize("make", LOOKUPS)
async def test_evicted_member_deactivates_in_slices(make: type, monkeypatch: pytest.MonkeyPatch):
    drops = Steps()
    monkeypatch.setattr(ActivationStopper, "drop", drops.counted(ActivationStopper.drop))
    kinds = [grain_kind("user", Witness(), local_affinity=True)]
    site = MemorySite(lookup=make)
    async with cluster_of(2, kinds=kinds, messages=MESSAGES, site=site) as cluster:
        left_out = cluster.members[0]
        for number in range(200):
            await left_out.request(str(number), "user", Add(), 30.0)
        was = left_out.member_id

        async with drops.watched():
            site.agent.deregister("test", was)
            await until(lambda: left_out.member_id != was and cluster.members[1].member_id in left_out._node.view)

    assert 0 < drops.most <= TURNS_PER_STEP


async def test_eviction_during_leave_fences_everything():
    """A leaving member is no longer declared lost, and without leases nothing else would stop its grains."""
    kinds, site = [grain_kind("user", Witness(), local_affinity=True)], MemorySite(lookup=PartitionIdentityLookup)
    async with cluster_of(2, kinds=kinds, messages=MESSAGES, site=site) as cluster:
        leaving = cluster.members[0]
        nap = asyncio.create_task(leaving.request("1", "user", Nap(5.0), 30.0))
        name = ClusterIdentity("user", "1")
        grain = await until(lambda: leaving._node.find_activation(name))
        left = asyncio.create_task(cluster.leave(leaving))
        await until(lambda: not leaving._node.member.kinds)

        site.agent.deregister("test", leaving.member_id)

        assert not grain.fence.is_open
        with pytest.raises(RequestError):
            await nap
        await left
