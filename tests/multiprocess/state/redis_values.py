"""Runs on 0.10.0, the last release with `RedisGrainState`, and stores values with it in a cluster with both databases.

python -m tests.multiprocess.state.redis_values REDIS_URL POSTGRES_DSN
"""

import asyncio
import sys
from datetime import timedelta

import dbgrains
from dbgrains import Cluster, ClusterKind, Grain, Props, State


class Account(Grain):
    async def deposit(self, amount: int) -> None:
        await dbgrains.RedisGrainState(self.context, int, default=0).save(amount)
        await self.reminders.set("interest", self.add_interest, after=timedelta(days=30))

    async def add_interest(self) -> None: ...


class Declared(Grain, kind="account", transactional=True):
    balance = State(int, default=0)

    async def deposit(self, amount: int) -> None:
        self.balance.value = amount


async def meter(context):
    if isinstance(context.message, int):
        await dbgrains.RedisGrainState(context, int, default=0).save(context.message)
        context.respond(context.message)


async def main(redis, postgres):
    kinds = [Account, ClusterKind("meter", Props.from_function(meter))]
    async with Cluster("bank", kinds=kinds, redis=redis, postgres=postgres) as cluster:
        for name in ("ada", "bob"):
            await cluster.grain(Account, name, timeout=30).deposit(500)
        await cluster.request("gas", "meter", 42, timeout=30)
    async with Cluster("bank", kinds=[Declared], redis=redis, postgres=postgres) as cluster:
        await cluster.grain(Declared, "bob", timeout=30).deposit(7)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
