"""An account, and an outage of its database."""

import asyncio

from dbgrains import DbgrainsError, Grain, State, readonly


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def deposit(self, cents: int) -> int:
        self.balance.value += cents
        return self.balance.value

    @readonly
    async def read(self) -> int:
        return self.balance.value


def stall(sim, seconds):
    sim.primary.stall()
    asyncio.get_running_loop().call_later(seconds, sim.primary.resume)


async def deposit(cluster, name, key):
    """The balance, or what an error handler can see."""
    try:
        return await cluster.grain(Account, name, idempotency_key=key).deposit(5)
    except DbgrainsError as error:
        return type(error).__name__, getattr(error, "type_name", ""), error.outcome.name, error.retryable
