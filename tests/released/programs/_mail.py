"""Two services that share one limit."""

import asyncio
from contextlib import asynccontextmanager

from dbgrains import ClusterConfig, Grain, Reminders, workflow
from dbgrains.testing import cluster_of

sent = []


async def deliver(text: str) -> None:
    sent.append(text)


class Order(Grain):
    @workflow
    async def send(self, concurrency: int) -> None:
        async with workflow.limit("mail", concurrency=concurrency):
            await workflow.step("send", deliver, self.context.identity)
            if self.context.identity.startswith("slow"):
                await workflow.wait("delivered")


class Newsletter(Order): ...


@asynccontextmanager
async def mail_services():
    sent.clear()
    async with cluster_of(1, kinds=[Order], config=ClusterConfig(), extensions=lambda: [Reminders()]) as fixture:
        yield fixture, fixture.members[0]


async def start(cluster, cls, identity, concurrency=1):
    """Start a run, and let it reach the limit. It needs virtual time."""
    run = await cluster.grain(cls, identity).send.start(concurrency)
    await asyncio.sleep(2)
    return run
