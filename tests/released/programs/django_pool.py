"""More turns than the pool has connections each keep a temporary table while they wait."""

import asyncio

from dbgrains import Cluster, Grain
from tests.released.programs._django import POOL_SIZE, django_on_postgres, query

REPORTS = POOL_SIZE + 2
barrier = asyncio.Barrier(REPORTS)


class Report(Grain):
    async def build(self, number: int) -> int:
        await query(f"CREATE TEMP TABLE draft AS SELECT {number}")
        if await barrier.wait() == 0:
            print("connections:", count_connections())
        await barrier.wait()
        return await query("SELECT * FROM draft")


async def main():
    async with Cluster("shop", kinds=[Report]) as cluster:
        print(await asyncio.gather(*(cluster.grain(Report, str(n), timeout=60).build(n) for n in range(REPORTS))))


with django_on_postgres() as count_connections:
    asyncio.run(main())
