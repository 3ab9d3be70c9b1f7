"""A cluster in memory delivers messages that it could not send to another process."""

import asyncio
from decimal import Decimal

from dbgrains import Cluster, Grain


class Echo(Grain):
    async def on_receive(self, message: object) -> object:
        return message


async def main() -> None:
    async with Cluster("shop", kinds=[Echo]) as cluster:
        print(await cluster.request("main", "echo", {"price": Decimal("2.50")}))
        print((await cluster.publisher().publish("prices", [Decimal("2.50")])).accepted)


asyncio.run(main())
