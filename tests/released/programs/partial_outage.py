"""Most searches wait for a shard that hangs. One every two seconds goes to a healthy shard."""

import asyncio

from dbgrains import Grain
from tests.released.programs._one_member import outcome_of, run


class Shard(Grain):
    async def find(self, is_healthy: bool) -> str:
        return await asyncio.sleep(0.05 if is_healthy else 4, "found")


class Search(Grain):
    async def find(self, is_healthy: bool) -> str:
        return await self.context.grain(Shard, self.context.identity).find(is_healthy)


async def main(cluster):
    calls = []
    for number in range(140):
        search = cluster.grain(Search, str(number), timeout=3)
        calls.append(asyncio.create_task(outcome_of(search.find(number % 20 == 0))))
        await asyncio.sleep(0.1)
    outcomes = await asyncio.gather(*calls)
    print(*outcomes[::20])


run(main, Shard, Search)
