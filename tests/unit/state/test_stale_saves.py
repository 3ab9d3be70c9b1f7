"""A method cannot overwrite a value that a transaction has changed since it read it, or another call is replacing."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress

import pytest

from dbgrains import Cluster, Grain, GrainError, State, StateError, reentrant, transaction


async def save(field, value):
    await field.save(value)


async def assign_and_save(field, value):
    field.value = value
    await field.save()


async def assign_and_save_later(field, value):
    field.value = value
    field.save_later(within=0)


async def clear(field, _):
    await field.clear()


WRITES = {one.__name__: one for one in (save, assign_and_save, assign_and_save_later, clear)}
SAVES = [name for name in WRITES if name != "clear"]


class Account(Grain, transactional=True):
    balance = State(int, default=0)
    amounts = State(list[int], default=[])
    visits = State(int, default=0)

    def __init__(self) -> None:
        self.is_waiting, self.is_released = asyncio.Event(), asyncio.Event()

    async def _pause(self) -> None:
        self.is_waiting.set()
        await self.is_released.wait()

    @reentrant
    async def until_waiting(self) -> None:
        await self.is_waiting.wait()

    @reentrant
    async def release(self) -> None:
        self.is_released.set()

    async def deposit(self, amount: int) -> None:
        self.balance.value += amount
        self.amounts.value.append(amount)
        if amount < 0:
            raise GrainError("negative")

    async def visit(self, _: int) -> None:
        self.visits.value += self.balance.value + len(self.amounts.value) + 1

    async def read(self) -> tuple[int, list[int]]:
        return self.balance.value, self.amounts.value

    @reentrant
    async def add_one(self, write: str) -> None:
        balance = self.balance.value
        await self._pause()
        await WRITES[write](self.balance, balance + 1)

    @reentrant
    async def append_one(self, write: str) -> None:
        amounts = [*self.amounts.value, 1]
        await self._pause()
        await WRITES[write](self.amounts, amounts)

    @reentrant
    async def add_one_with_retry(self, write: str) -> None:
        try:
            await self.add_one(write)
        except StateError:
            await self.add_one(write)

    @reentrant
    async def add_one_in_block(self) -> None:
        await self._pause()
        async with transaction(self):
            self.balance.value += 1

    @reentrant
    async def count(self) -> None:
        await self.balance.save(self.balance.value + 1)

    @reentrant
    async def extend(self) -> None:
        await self.amounts.save([*self.amounts.value, 1])

    @reentrant
    async def fill(self) -> None:
        if not self.balance.value:
            await self._pause()
            await self.balance.save(7)

    @reentrant
    async def set(self, number: int) -> None:
        await self.balance.save(number)

    @reentrant
    async def set_twice(self, write: str) -> None:
        for number in (1, 2):
            await WRITES[write](self.balance, number)
            await WRITES[write](self.amounts, [number])
            await self._pause()

    @reentrant
    async def reset_after_own_commit(self, write: str) -> None:
        balance, amounts = self.balance.value, list(self.amounts.value)
        async with transaction(self):
            self.balance.value, self.amounts.value = 5, [5]
        await WRITES[write](self.balance, balance)
        await WRITES[write](self.amounts, amounts)


@pytest.fixture
async def account():
    async with Cluster("bank", kinds=[Account]) as cluster:
        yield cluster.grain(Account, "ada")


async def interleave(account, slow, other, amount=10):
    call = asyncio.ensure_future(slow)
    await account.until_waiting()
    with suppress(GrainError):
        await other(amount)
    await account.release()
    await call


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("method", ["add_one", "append_one"])
async def test_a_save_cannot_overwrite_a_commit_since_its_read(account, method, write):
    with pytest.raises(Exception, match=f"a transaction has changed it since {method} read it"):
        await interleave(account, getattr(account, method)(write), account.deposit)

    assert await account.read() == (10, [10])


@pytest.fixture
async def stored_account(redis_url):
    async with Cluster(uuid.uuid4().hex, kinds=[Account], redis=redis_url) as cluster:
        yield cluster.grain(Account, "ada")


@pytest.mark.parametrize("method", ["count", "extend"])
async def test_concurrent_increments_are_stored_or_fail(stored_account, method):
    increment = getattr(stored_account, method)
    results = await asyncio.gather(*(increment() for _ in range(20)), return_exceptions=True)
    await increment()

    balance, amounts = await stored_account.read()
    assert balance + len(amounts) == results.count(None) + 1
    assert all("is saving a new value" in str(error) for error in results if error is not None)


async def test_concurrent_calls_may_fill_a_cache_or_save_without_reading(stored_account):
    await asyncio.gather(*(stored_account.fill() for _ in range(20)), stored_account.release())
    assert await stored_account.read() == (7, [])

    await asyncio.gather(*map(stored_account.set, range(10, 30)))
    assert await stored_account.read() == (29, [])


async def test_the_remedy_loses_no_concurrent_change(account):
    with pytest.raises(GrainError, match=r"lost\. Read and change it inside `async with transaction\(self\):`"):
        await interleave(account, account.add_one("save"), account.deposit)

    await asyncio.gather(*(call for _ in range(20) for call in (account.add_one_in_block(), account.deposit(1))))

    assert (await account.read())[0] == 50


@pytest.mark.parametrize("write", SAVES)
async def test_a_save_succeeds_after_reading_again(account, write):
    await interleave(account, account.add_one_with_retry(write), account.deposit)

    assert await account.read() == (11, [10])


@pytest.mark.parametrize("write", SAVES)
@pytest.mark.parametrize("other", ["visit", "deposit"])
async def test_a_reader_or_a_rollback_does_not_fail_the_save(account, write, other):
    await interleave(account, account.append_one(write), getattr(account, other), -1)

    assert await account.read() == (0, [1])


@pytest.mark.parametrize("write", SAVES)
async def test_a_method_that_has_not_read_the_value_replaces_it(account, write):
    await interleave(account, account.set_twice(write), account.deposit)

    assert await account.read() == (2, [2])


@pytest.mark.parametrize("write", SAVES)
async def test_a_method_can_overwrite_its_own_commit(account, write):
    await account.reset_after_own_commit(write)

    assert await account.read() == (0, [])
