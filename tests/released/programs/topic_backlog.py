"""A call that can wait for a backlog of topic messages sees all of them."""

import asyncio

from dbgrains import Cluster, Grain
from dbgrains.testing import virtual_clock


class Index(Grain):
    done = 0

    async def on_receive(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)
        self.done += 1

    async def progress(self) -> int:
        return self.done


async def main() -> None:
    for durations, timeout in (([0.25] * 38, 10), ([0.25] * 60, 20), ([2.0] + [0.01] * 60, 10)):
        async with Cluster("news", kinds=[Index]) as cluster:
            index = cluster.grain(Index, "main", timeout=timeout)
            await cluster.subscribe("articles", index)
            await cluster.publisher().publish_batch("articles", durations)
            await asyncio.sleep(0.1)
            print(await index.progress(), "of", len(durations))


virtual_clock.run(main())
