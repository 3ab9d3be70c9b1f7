"""A reentrant method needs most of the timeout of a call that waits for the next activation."""

import asyncio

from dbgrains import Grain, reentrant
from tests.released.programs._one_member import outcome_of, run


class Cart(Grain):
    @reentrant
    async def pay(self) -> str:
        return await asyncio.sleep(9, "paid")

    async def close(self) -> None:
        self.context.deactivate()

    async def delete(self) -> None:
        await self.forget()

    async def show(self) -> str:
        return "shown"


async def main(cluster):
    cart = cluster.grain(Cart, "ada", timeout=10)
    for end in (cart.close, cart.delete):
        payment = asyncio.create_task(outcome_of(cart.pay()))
        await asyncio.sleep(0.2)
        await end()
        print(await cart.show(), await payment)


run(main, Cart)
