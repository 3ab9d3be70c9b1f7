"""A grain assigns to a `State` that it has created in `__init__`. The value lasts as long as the activation."""

from dbgrains import Grain, State
from tests.released.programs._one_member import simulate


class Account(Grain):
    def __init__(self) -> None:
        self.balance = State(int, default=0)
        self.balance.value = 0

    async def deposit(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value


async def scenario(sim, member):
    for amount in (5, 7):
        print(await member.process.run(member.cluster.grain(Account, "ada").deposit(amount)))
    await member.leave()
    member = await sim.add_member("host")
    print("after a restart:", await member.process.run(member.cluster.grain(Account, "ada").deposit(1)))


simulate(scenario, Account)
