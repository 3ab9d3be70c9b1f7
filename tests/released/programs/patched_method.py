"""A test patches a method after its cluster has started."""

import asyncio
from unittest.mock import patch

from dbgrains import Cluster, Grain


class Payment(Grain):
    async def charge(self) -> str:
        return "real"


async def main() -> None:
    async with Cluster("shop", kinds=[Payment]) as cluster:
        payment = cluster.grain(Payment, "ada")
        with patch.object(Payment, "charge", return_value="fake"):
            print(await payment.charge())
        print(await payment.charge())


asyncio.run(main())
