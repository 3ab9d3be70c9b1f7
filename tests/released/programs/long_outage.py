"""The database stalls for 20 seconds. Keyed calls get the same errors, and the caller's own retry is applied once."""

import asyncio

from tests.released.programs._account import Account, deposit, stall
from tests.released.programs._one_member import simulate


async def scenario(sim, member):
    async def main():
        cluster = member.cluster
        await deposit(cluster, "ada", "first")
        await deposit(cluster, "eve", "first")
        stall(sim, 20)
        calls = [deposit(cluster, name, "second") for name in ("ada", "bob", "eve")]
        print(*await asyncio.gather(*calls, cluster.grain(Account, "eve").read()))  # the read waits behind a deposit

        await asyncio.sleep(6)
        began = sim.now
        print(await deposit(cluster, "ada", "second"), await deposit(cluster, "bob", "first"), sim.now - began < 0.1)

        while not isinstance(balance := await deposit(cluster, "ada", "second"), int):
            await asyncio.sleep(1)
        print(balance)

    await member.process.run(main())


simulate(scenario, Account)
