"""An error whose argument is not a string reaches a local and a remote caller."""

import asyncio

from dbgrains import Grain, GrainError
from dbgrains.testing import cluster_of


class NotFoundError(GrainError, keep_class=True):
    pass


class Shop(Grain):
    async def order(self, number: int) -> None:
        raise NotFoundError(number)


async def main() -> None:
    async with cluster_of(2, kinds=[Shop]) as fixture:
        for member in fixture.members:
            try:
                await member.grain(Shop, "main").order(17)
            except NotFoundError as error:
                print(error.args, error.text)


asyncio.run(main())
