"""A shop with 100 failed jobs fills its outbox with pending ones, until it is rejected."""

import asyncio

import structlog

from dbgrains import ActorSystem, ActorSystemConfig, Cluster, Grain, NonRetryableError, State
from tests.released.programs._one_member import outcome_of


class Shop(Grain, transactional=True):
    sales = State(int, default=0)

    async def sell(self, count: int) -> int:
        for _ in range(count):
            await self.outbox.call_later(3600, self.context.grain(Mailer, "main").send)
        self.sales.value += count
        return self.sales.value


class Mailer(Grain):
    async def send(self) -> None:
        raise NonRetryableError("no such mailbox")


async def main():
    seeded = ActorSystem("shop", ActorSystemConfig(seed=1))  # a random sample of jobs checks the limit
    async with seeded, Cluster("shop", kinds=[Shop, Mailer], system=seeded) as cluster:
        shop = cluster.grain(Shop, "main", timeout=60)
        await shop.sell(100)
        await cluster.pass_time(3601)
        for _ in range(3):
            print(await outcome_of(shop.sell(5_000)))


structlog.configure(processors=[], logger_factory=structlog.ReturnLoggerFactory())
asyncio.run(main())
