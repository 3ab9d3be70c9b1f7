"""A workflow passes on the argument of its step's error, which was an object and has become a string."""

import asyncio
from uuid import UUID

from dbgrains import Cluster, Grain, State, transaction, workflow


async def reserve() -> None:
    raise KeyError(UUID(int=7))


async def report(text):
    return text


class Order(Grain):
    problem = State(str, default="")

    @transaction
    async def note(self, text: str) -> str:
        self.problem.value = text
        return text

    @workflow
    async def place(self) -> list[str]:
        try:
            await workflow.options(attempts=1).step("reserve", reserve)
        except KeyError as error:
            [key] = error.args
            return [key, await self.note(key), await workflow.options(attempts=1).step("report", report, key)]
        return []


async def main():
    async with Cluster("shop", kinds=[Order]) as cluster, asyncio.timeout(20):
        print(await cluster.grain(Order, "17").place())


asyncio.run(main())
