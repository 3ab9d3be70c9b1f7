"""A member that hosts one kind: python -m tests.multiprocess.extensions.versioning.post_member REDIS_URL KIND"""

import asyncio
import sys

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, oneway, run
from tests.multiprocess.support.announce import announce_and_stay


class Sorter(Grain):
    @oneway
    async def sort(self, number: int) -> None:
        await self.context.grain(Carrier, "ada", idempotency_key=str(number)).carry(number)


class Carrier(Grain):
    """Starts so slowly that calls stay behind, and works so slowly that its mailbox is full."""

    async def on_started(self) -> None:
        self.numbers: list[int] = []
        await asyncio.sleep(0.5)

    @oneway
    async def carry(self, number: int) -> None:
        await asyncio.sleep(0.02)
        self.numbers.append(number)

    async def carried(self) -> list[int]:
        return self.numbers


def post(redis: str, kind: str) -> Cluster:
    config = ClusterConfig(lease=LeaseConfig.fast(), mailbox_count_max=5)
    return Cluster("post", kinds=[{"sorter": Sorter, "carrier": Carrier}[kind]], redis=redis, config=config)


if __name__ == "__main__":
    sys.exit(run(post(*sys.argv[1:]), until=announce_and_stay))
