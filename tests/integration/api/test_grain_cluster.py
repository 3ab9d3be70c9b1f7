"""The membership as a grain sees it through `context.cluster`."""

from dbgrains import Grain
from dbgrains.testing import cluster_of


class Worker(Grain):
    async def announce(self) -> tuple[set[str], list[str], int]:
        cluster = self.context.cluster
        await cluster.gossip.set_state("shop:model", "loaded")
        models = await cluster.gossip.get_state(str, "shop:model")
        return {one.id for one in cluster.members}, list(models.values()), len(cluster.block_list.blocked_members)


async def test_grain_reaches_members_gossip_and_block_list():
    async with cluster_of(2, kinds=[Worker]) as fixture:
        seen = await fixture.members[0].grain(Worker, "a").announce()

        assert seen == ({member.member_id for member in fixture.members}, ["loaded"], 0)
