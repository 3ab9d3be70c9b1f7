"""Long reentrant methods and streams block no call, so nothing reports them as stuck."""

import asyncio
from collections.abc import AsyncIterator

from dbgrains import Cluster, Grain, reentrant
from dbgrains.management.client.bottlenecks import find_bottlenecks
from dbgrains.management.client.explanation import explain
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.member.activity import notable_turns
from dbgrains.testing import virtual_clock


class Agent(Grain):
    @reentrant
    async def relay(self) -> None:
        async for _ in self.context.grain(Agent, "model").tokens():
            pass

    async def tokens(self) -> AsyncIterator[int]:
        for token in range(30):
            await asyncio.sleep(1)
            yield token

    async def block(self) -> None:
        await asyncio.sleep(10)


def test_only_blocking_turn_makes_grain_stuck():
    async def scenario():
        async with Cluster("agents", kinds=[Agent]) as cluster:
            agent, inspector = cluster.grain(Agent, "ada", timeout=60), Inspector(cluster, 5.0)
            relaying = asyncio.create_task(agent.relay())
            await asyncio.sleep(10)
            for identity in ("ada", "model"):
                healthy = await explain(inspector, "agent", identity)
                assert not healthy.is_stuck
                assert "without blocking other calls" in healthy.findings[0]
            assert find_bottlenecks(notable_turns(cluster.system), {}) == []

            blocking = asyncio.create_task(agent.block())
            await asyncio.sleep(6)
            assert (await explain(inspector, "agent", "ada")).is_stuck
            assert [one.method for one in find_bottlenecks(notable_turns(cluster.system), {})] == ["block"]
            await asyncio.gather(relaying, blocking)

    virtual_clock.run(scenario())
