"""A model is committed repeatedly, with a rollback and a return to an earlier value between the commits."""

from pydantic import BaseModel

from dbgrains import Grain, GrainError, State
from tests.released.programs._one_member import outcome_of, simulate


class Basket(BaseModel):
    items: list[str] = []


class Cart(Grain, transactional=True):
    basket = State(Basket, default_factory=Basket)

    async def add(self, item: str) -> None:
        self.basket.value.items.append(item)
        if item == "sold out":
            raise GrainError(item)

    async def undo(self) -> None:
        self.basket.value.items.pop()

    async def items(self) -> list[str]:
        return self.basket.value.items


async def shop(cart):
    for item in ("tea", "cup", "sold out", "pot"):
        await outcome_of(cart.add(item))
    await cart.undo()
    print(await cart.items())


async def scenario(sim, member):
    await member.process.run(shop(member.cluster.grain(Cart, "ada")))
    await member.leave()
    member = await sim.add_member("host")
    print("after a restart:", await member.process.run(member.cluster.grain(Cart, "ada").items()))


simulate(scenario, Cart)
