"""The memory that a call allocates does not grow with the data to which its grain refers."""

import tracemalloc

from dbgrains import Cluster, Grain, StateMap
from dbgrains.testing import virtual_clock

WIDE = {number: [number] for number in range(50_000)}
DEEP = [[[[] for _ in range(40)] for _ in range(40)] for _ in range(40)]


class Cart(Grain):
    lines = StateMap(str, list[int])

    def __init__(self):
        self.catalogs = WIDE, DEEP

    async def add(self) -> None:
        await self.lines.put("tea", [1])

    async def read(self) -> list[int]:
        return await self.lines.get("tea")


async def main():
    async with Cluster("shop", kinds=[Cart]) as cluster:
        cart = cluster.grain(Cart, "ada")
        await cart.add()
        tracemalloc.start()
        for _ in range(3):
            await cart.read()
        print(tracemalloc.get_traced_memory()[1] // 1_000_000, "MB")


virtual_clock.run(main())
