"""A subclass of GrainError without `keep_class` reaches its caller as a plain GrainError."""

import asyncio

from dbgrains import Cluster, Grain, GrainError


class SoldOutError(GrainError):
    code = "sold_out"


class Shop(Grain):
    async def buy(self) -> None:
        raise SoldOutError("no tea", details={"left": 0})


async def main() -> None:
    async with Cluster("shop", kinds=[Shop]) as cluster:
        try:
            await cluster.grain(Shop, "main").buy()
        except GrainError as error:
            print(repr(error), error.type_name, error.code, error.details)


asyncio.run(main())
