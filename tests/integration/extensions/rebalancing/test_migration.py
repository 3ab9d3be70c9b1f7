"""Calls and messages follow a grain that migrates to another member."""

import asyncio

from dbgrains import Cluster, Grain
from dbgrains.core.cluster.internals import internals
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.support.waiting import until


class Slow(Grain):
    """Takes a while to end."""

    async def place(self) -> str:
        return self.context.self.member_id

    async def on_stopping(self) -> None:
        await asyncio.sleep(0.05)

    async def on_receive(self, message: object) -> None: ...


def hand_over(cluster: ClusterFixture, identity: str) -> tuple[Cluster, Cluster]:
    """Hand a grain over to the other member; returns the former and the next one."""
    before = cluster.owner_of(identity, "slow")
    (after,) = (member for member in cluster.members if member is not before)
    activator = before._node.activator
    activator.hand_over(activator.kinds["slow"].active[identity], after.member)
    return before, after


async def test_calls_reach_next_member():
    async with cluster_of(2, kinds=[Slow], client=True) as cluster:
        grain = cluster.client.grain(Slow, "a")
        await grain.place()

        before, after = hand_over(cluster, "a")
        places = await asyncio.gather(*(grain.place() for _ in range(20)), before.grain(Slow, "a").place())

        assert set(places) == {after.member_id}
        assert cluster.owner_of("a", "slow") is after


async def test_stale_location_does_not_reactivate():
    async with cluster_of(2, kinds=[Slow], client=True) as cluster:
        grain = cluster.client.grain(Slow, "a")
        await grain.place()
        before, after = hand_over(cluster, "a")
        await until(lambda: not before.activation_count)

        assert await grain.place() == after.member_id


async def test_senderless_message_is_not_lost():
    async with cluster_of(2, kinds=[Slow]) as cluster:
        await cluster.members[0].grain(Slow, "a").place()
        before = cluster.owner_of("a", "slow")
        cell = internals(before).hosted_kinds["slow"].active["a"]

        hand_over(cluster, "a")
        cell.post_user("a message")

        await until(lambda: "a" in internals(before).hosted_kinds["slow"].active)
        assert not before.system.dead_letters.count
