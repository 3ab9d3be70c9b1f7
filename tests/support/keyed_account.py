"""An account whose transactions are called with idempotency keys."""

from dbgrains import (
    Grain,
    GrainError,
    State,
    transaction,
)
from dbgrains.interfaces.state_store import KEYS, KeyRange
from dbgrains.state.session import session_of


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    @transaction
    async def deposit(self, amount: int) -> int:
        self.balance.value += amount
        if self.balance.value < 0:
            raise GrainError("overdrawn")
        return self.balance.value

    @transaction
    async def withdraw(self, amount: int) -> bool:
        if is_covered := self.balance.value >= amount:
            self.balance.value -= amount
        return is_covered

    @transaction
    async def pay(self, amount: int) -> None:
        if not await self.withdraw(amount):
            raise GrainError("too little", code="declined")

    @transaction
    async def statement(self, length: int) -> list[str]:
        self.balance.value -= 1
        return ["x" * length]

    @transaction
    async def deposit_and_announce(self, amount: int) -> int:
        await self.outbox.publish("deposits", amount)
        return await self.deposit(amount)

    async def deposit_twice(self, amount: int) -> list[int]:
        return [await self.deposit(amount), await self.deposit(amount)]

    async def leave(self) -> int:
        self.context.deactivate()
        return self.balance.value

    async def close(self) -> None:
        await self.forget()

    async def stored_keys(self) -> int:
        return await session_of(self).store.count(self.context, KEYS, KeyRange())


def ada(cluster, key=None):
    return cluster.grain(Account, "ada", idempotency_key=key)


async def reactivate(cluster):
    """Empty the activation's cache of keys, and return the balance."""
    balance = await ada(cluster).leave()
    await ada(cluster).stored_keys()
    return balance
