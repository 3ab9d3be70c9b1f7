"""A request that any host of a kind can serve goes to another host when one has crashed."""

import pytest

from dbgrains import Grain, State
from dbgrains.testing.cluster_fixture import cluster_of


class Ticket(Grain, transactional=False):
    status = State(str, default="new", index=True)

    async def open(self) -> None:
        await self.status.save("open")


@pytest.mark.short_lease
async def test_client_skips_listed_crashed_member():
    async with cluster_of(2, kinds=[Ticket], client=True) as cluster:
        ticket = cluster.client.grain(Ticket, "1")
        await ticket.open()
        query = cluster.client.find(Ticket, Ticket.status == "open")
        assert await query.count() == 1

        await cluster.kill(cluster.members[0], noticed=False)

        assert [await query.count() for _ in range(20)] == [1] * 20  # each picks a host at random
