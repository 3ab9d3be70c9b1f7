"""A turn commits one receipt, even if its tasks wait for the write lock concurrently."""

import asyncio
from functools import wraps

import pytest

from dbgrains import Cluster, Grain, State, transaction
from tests.support.waiting import until

RETURNED = []


def twice_concurrently(method):
    @wraps(method)
    async def call(self, amount):
        await asyncio.gather(method(self, amount), method(self, amount))
        RETURNED.append(self.total.value)

    return call


class Till(Grain, transactional=False):
    total = State(int, default=0)

    @twice_concurrently
    @transaction
    async def add(self, amount: int) -> None:
        await asyncio.sleep(0)  # the other task now waits for the lock
        self.total.value += amount


async def with_key(shop: Cluster):
    await shop.grain(Till, "main", idempotency_key="a").add(5)


async def as_job(shop: Cluster):
    await shop.outbox.call(shop.grain(Till, "main").add, 5)


@pytest.mark.parametrize("call", [with_key, as_job])
async def test_second_transaction_of_a_turn_is_not_a_duplicate(call):
    RETURNED.clear()
    async with Cluster("shop", kinds=[Till]) as shop:
        await call(shop)
        await until(lambda: RETURNED)

    assert RETURNED == [10]
