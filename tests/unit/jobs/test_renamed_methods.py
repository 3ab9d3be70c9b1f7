"""Outbox calls to a renamed method."""

from datetime import timedelta
from functools import wraps

import pytest

from dbgrains import Cluster, Grain, State, transaction


def deprecated(method):
    @wraps(method)
    async def wrapper(*args, **kwargs):
        return await method(*args, **kwargs)

    return wrapper


class WrapsAtEachUse:
    def __init__(self, method):
        wraps(method)(self)

    def __get__(self, grain, cls=None):
        return deprecated(self.__wrapped__).__get__(grain, cls)


class Refunds(Grain):
    async def refund(self, amount: int) -> None: ...


class Account(Refunds, transactional=False):
    balance = State(int, default=0)

    async def send(self, method: str) -> None:
        await self.outbox.call_later(timedelta(seconds=5), getattr(self.context.grain(Account, "bob"), method), 30)

    @transaction
    async def credit(self, amount: int) -> None:
        await self.balance.save(self.balance.value + amount)

    deposit = credit
    pay_in = deprecated(credit)

    @WrapsAtEachUse
    @transaction
    async def refund(self, amount: int) -> None:
        await self.credit(amount)

    async def has(self) -> int:
        return self.balance.value


@pytest.mark.parametrize("method", ["credit", "deposit", "pay_in", "refund"])
async def test_duplicate_applies_once_under_each_name(method: str):
    async with Cluster("bank", kinds=[Account]) as cluster:
        store = cluster.reminders.store
        await cluster.grain(Account, "ada").send(method)
        (call,) = await store.of_grain("account/ada")
        await cluster.reminders.pass_time(timedelta(seconds=6))

        # As if the queue's member crashed before it removed the call.
        await store.set(call.grain, call.name, call.plan, call.progress, due_us=None, delay_us=0, keep=False)
        await cluster.reminders.pass_time(timedelta(seconds=1))

        assert await cluster.grain(Account, "bob").has() == 30
