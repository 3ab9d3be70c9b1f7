"""The database stalls for a second during a keyed call."""

from tests.released.programs._account import Account, deposit, stall
from tests.released.programs._one_member import simulate


async def scenario(sim, member):
    async def main():
        await deposit(member.cluster, "ada", "first")
        stall(sim, 1)
        print(await deposit(member.cluster, "ada", "second"))

    await member.process.run(main())


simulate(scenario, Account)
