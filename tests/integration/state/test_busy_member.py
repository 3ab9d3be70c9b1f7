"""Transactions yield to the event loop while a member's writes overlap. That must not change their order."""

import asyncio

from dbgrains import Cluster, Grain, State, reentrant, transaction
from dbgrains.testing.redis_server import EmbeddedRedis


class Ledger(Grain, transactional=False):
    lines = State(list[int], default_factory=list)

    @reentrant
    @transaction
    async def add(self, line: int) -> None:
        self.lines.value.append(line)

    async def read(self) -> list[int]:
        return self.lines.value


async def test_reentrant_transactions_commit_in_the_order_of_their_calls():
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("books", kinds=[Ledger], redis=redis.url) as cluster,
    ):
        ledgers = [cluster.grain(Ledger, str(number)) for number in range(8)]

        # The ledgers get different numbers of calls, so the member goes from overlapping writes to lone ones.
        await asyncio.gather(*(one.add(line) for at, one in enumerate(ledgers) for line in range(5 * at)))

        assert [await one.read() for one in ledgers] == [list(range(5 * at)) for at in range(8)]
