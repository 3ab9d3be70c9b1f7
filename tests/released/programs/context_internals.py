"""The internal names on a grain's context work, in a method and on a mock."""

import asyncio
from unittest.mock import create_autospec

from dbgrains import Cluster, Grain, GrainCell


class Clock(Grain):
    async def is_monotonic(self) -> bool:
        return self.context.now() <= self.context.now()


async def main() -> None:
    async with Cluster("clock", kinds=[Clock]) as cluster:
        print(await cluster.grain(Clock, "main").is_monotonic())
    context = create_autospec(GrainCell, instance=True)
    context.now.return_value = 12.0
    context.run_later(5, main)
    print(context.now(), context.run_later.call_count)


asyncio.run(main())
