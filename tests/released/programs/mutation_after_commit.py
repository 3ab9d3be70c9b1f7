"""A method changes a list through an attribute that an earlier call has kept, and then raises."""

from contextlib import suppress

from dbgrains import Grain, GrainError, State
from tests.released.programs._one_member import run


class Cart(Grain, transactional=True):
    items = State(list[str], default=[])

    async def add(self, item: str) -> None:
        self.kept = self.items.value
        self.kept.append(item)

    async def add_forbidden(self) -> None:
        self.kept.append("knife")
        raise GrainError(f"rejected {self.items.value[-1]}")

    async def read(self) -> list[str]:
        return self.items.value


async def main(cluster):
    cart = cluster.grain(Cart, "ada")
    await cart.add("tea")
    await cart.add("milk")
    with suppress(GrainError):
        await cart.add_forbidden()
    print(*await cart.read())


run(main, Cart)
