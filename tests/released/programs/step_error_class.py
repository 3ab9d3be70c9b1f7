"""A workflow chooses its answer by the exact class of its step's error."""

import asyncio
from pathlib import Path
from uuid import UUID

from dbgrains import Cluster, Grain, workflow

ERRORS = [KeyError(UUID(int=7)), ValueError("outside", (1, 2)), FileNotFoundError(2, "missing", Path("label.pdf"))]
ANSWERS = {KeyError: "unknown product", ValueError: "invalid size", FileNotFoundError: "no label"}


async def reserve(number: int) -> None:
    raise ERRORS[number]


class Order(Grain):
    @workflow
    async def place(self, number: int) -> str:
        try:
            await workflow.options(attempts=1).step("reserve", reserve, number)
        except tuple(ANSWERS) as error:
            return ANSWERS.get(type(error), "no answer")
        return "placed"


async def main():
    async with Cluster("shop", kinds=[Order]) as cluster:
        for number in range(len(ERRORS)):
            print(await cluster.grain(Order, "17").place(number))


asyncio.run(main())
