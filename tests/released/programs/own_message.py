"""Queued bids share a write, and each reads `context.message`."""

import asyncio

from dbgrains import Cluster, Grain, State, group_commit


class Auction(Grain, transactional=True):
    bids = State(int, default=0)

    @group_commit
    async def bid(self, user: str) -> bool:
        self.bids.value += 1
        return repr(user) in str(self.context.message)


async def main() -> None:
    async with Cluster("auctions", kinds=[Auction]) as cluster:
        auction = cluster.grain(Auction, "vase")
        await auction.bid("house")
        print(all(await asyncio.gather(*(auction.bid(f"user-{number}") for number in range(20)))))


asyncio.run(main())
