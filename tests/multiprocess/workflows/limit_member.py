"""A member whose workflow has a limit."""

import asyncio
import sys

from dbgrains import Cluster, ClusterConfig, Grain, State, run, transaction, workflow
from dbgrains.testing.member_process import announce, parent_gone


class Dock(Grain, transactional=False):
    inside = State(int, default=0)

    @transaction
    async def count(self, change: int) -> int:
        self.inside.value += change
        return self.inside.value

    @workflow
    async def unload(self) -> int:
        """Returns the most branches that were inside the block. The second one gets its slot from the first."""
        return max(await asyncio.gather(*(self._lift(waits=part == 1) for part in range(3))))

    async def _lift(self, *, waits: bool) -> int:
        async with workflow.limit("crane", concurrency=1):
            inside = await self.count(1)
            await workflow.step("lift", asyncio.sleep, 0.05)
            if waits:
                await workflow.wait("done")
            await self.count(-1)
        return inside

    @workflow
    async def moor(self, failures: int) -> int:
        """Returns the attempts of a step that fails this often."""
        async with workflow.limit("pilot", concurrency=4, per_second=3):
            attempts = await workflow.options(attempts=10, retry_interval=0.5).step("tie", self._tie, failures)
            await workflow.wait("done")
        return attempts

    async def _tie(self, failures: int) -> int:
        if (attempt := await self.context.grain(Dock, self.context.identity).count(1)) <= failures:
            raise ConnectionError("the rope has slipped")
        return attempt


def harbor(url, *, client=False):
    config = ClusterConfig(request_timeout_s=60)
    return Cluster("harbor", kinds=[] if client else [Dock], config=config, client=client, redis=url)


async def serve(_):
    announce()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(harbor(sys.argv[1]), until=serve))
