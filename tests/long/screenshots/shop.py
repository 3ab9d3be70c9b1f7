"""The shop in the manual's screenshots. Its members run this module. Sleeps stand in for external services."""

import asyncio
import random
import sys
from collections.abc import AsyncIterator

from dbgrains import Cluster, ClusterConfig, Grain, NonRetryableError, State, Topics, transaction, workflow
from tests.long.chaos.member import serve

CARRIER_ERRORS = [503, 503]


class Cart(Grain, transactional=False):
    items = State(dict[str, int], default_factory=dict)

    @transaction
    async def add(self, sku: str, count: int = 1) -> int:
        self.items.value[sku] = self.items.value.get(sku, 0) + count
        return self.items.value[sku]

    async def receipt(self) -> AsyncIterator[str]:
        for sku, count in list(self.items.value.items()):
            yield f"{count} x {sku}"


class Stock(Grain):
    async def reserve(self) -> None:
        await asyncio.sleep(60)


class Account(Grain):
    async def debit(self) -> None:
        await asyncio.sleep(1.2)

    async def renew(self) -> None:
        raise NonRetryableError("the card has expired")


class Mailer(Grain):
    async def send(self) -> None:
        if random.random() < 0.2:
            raise ConnectionError("the mail server responded with 421")
        await asyncio.sleep(1)


class Warehouse(Grain):
    @workflow
    async def pack(self, items: int) -> None:
        await asyncio.sleep(0.6 * items)


async def buy_label() -> None:
    await asyncio.sleep(0.4)
    if CARRIER_ERRORS:
        raise ConnectionError(f"the carrier responded with {CARRIER_ERRORS.pop()}")


class Order(Grain):
    async def place(self) -> None:
        await self.context.grain(Stock, "tea", timeout=60).reserve()

    @workflow
    async def fulfil(self) -> None:
        await self.context.grain(Account, "ada").debit()
        await workflow.wait("approval", str)
        oslo, turin = (self.context.grain(Warehouse, city).pack.options(key="17") for city in ("oslo", "turin"))
        await asyncio.gather(oslo(2), turin(3))
        await workflow.step("buy label", buy_label)
        async with asyncio.timeout(3 * 86_400):
            await workflow.wait("delivered", str)


def shop(redis: str, node: str, *, client: bool = False) -> Cluster:
    kinds = [Cart, Stock, Account, Mailer.kind(jobs_max=1), Warehouse, Order]
    config = ClusterConfig(node_name=node)
    return Cluster("shop", redis=redis, kinds=kinds, extensions=[Topics()], config=config, client=client)


if __name__ == "__main__":
    sys.exit(serve(shop(*sys.argv[1:])))
