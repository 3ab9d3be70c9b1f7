"""A call cannot replace a value that other code has changed since the call read it."""

import asyncio
import uuid
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from random import Random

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


async def assign_in_block(field, value):
    async with transaction(GRAIN.get()):
        field.value = value


async def save_in_block(field, value):
    async with transaction(GRAIN.get()):
        await field.save(value)


GRAIN = ContextVar("grain")

WRITES = {
    write.__name__: write
    for write in (save, assign_and_save, assign_and_save_later, assign_in_block, save_in_block, clear)
}
SAVES = [name for name in WRITES if name != "clear"]


class Account(Grain, transactional=True):
    balance = State(int, default=0)
    amounts = State(list[int], default=[])
    visits = State(int, default=0)

    def __init__(self) -> None:
        self.is_waiting, self.is_released = asyncio.Event(), asyncio.Event()

    async def _write(self, write: str, field, value) -> None:
        GRAIN.set(self)
        await WRITES[write](field, value)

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
        await self._write(write, self.balance, balance + 1)

    @reentrant
    async def append_one(self, write: str) -> None:
        amounts = [*self.amounts.value, 1]
        await self._pause()
        await self._write(write, self.amounts, amounts)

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
    async def overwrite(self, write: str, amount: int) -> None:
        await self._write(write, self.balance, amount)
        await self._write(write, self.amounts, [amount])

    @reentrant
    async def append_in_place(self, amount: int, *, pauses: bool = False) -> None:
        amounts = self.amounts.value
        if pauses:
            await self._pause()
        amounts.append(amount)
        await self.amounts.save()

    @reentrant
    async def save_unchanged(self, _: int) -> None:
        await self.amounts.save()

    @reentrant
    async def increment(self, write: str, waits: int) -> None:
        balance, amounts = self.balance.value, [*self.amounts.value, 1]
        for _ in range(waits):
            await asyncio.sleep(0)
        field, value = (self.balance, balance + 1) if waits % 2 else (self.amounts, amounts)
        await self._write(write, field, value)

    @reentrant
    async def set_twice(self, write: str) -> None:
        for number in (1, 2):
            await self._write(write, self.balance, number)
            await self._write(write, self.amounts, [number])
            await self._pause()

    @reentrant
    async def reset_after_own_commit(self, write: str) -> None:
        balance, amounts = self.balance.value, list(self.amounts.value)
        async with transaction(self):
            self.balance.value, self.amounts.value = 5, [5]
        await self._write(write, self.balance, balance)
        await self._write(write, self.amounts, amounts)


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
    with pytest.raises(Exception, match=f"other code has changed it since {method} read it"):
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
    assert all("other code has changed it" in str(error) for error in results if error is not None)


@pytest.mark.parametrize("write", SAVES)
@pytest.mark.parametrize("other", SAVES)
@pytest.mark.parametrize("method", ["add_one", "append_one"])
async def test_a_save_cannot_overwrite_another_save_since_its_read(account, method, write, other):
    with pytest.raises(GrainError, match="other code has changed it"):
        await interleave(account, getattr(account, method)(write), partial(account.overwrite, other))

    assert await account.read() == (10, [10])


async def test_a_save_cannot_overwrite_a_saved_mutation(account):
    with pytest.raises(GrainError, match="other code has changed it"):
        await interleave(account, account.append_one("save"), account.append_in_place)

    assert await account.read() == (0, [10])


async def test_a_mutation_of_a_replaced_object_is_rejected(account):
    with pytest.raises(GrainError, match="other code has changed it"):
        await interleave(account, account.append_in_place(1, pauses=True), partial(account.overwrite, "save"))

    assert await account.read() == (10, [10])


async def test_a_save_without_a_change_fails_no_other_save(account):
    await account.deposit(5)

    await interleave(account, account.append_one("save"), account.save_unchanged)

    assert await account.read() == (5, [5, 1])


async def test_concurrent_mutations_of_one_object_succeed(account):
    await interleave(account, account.append_in_place(1, pauses=True), account.append_in_place)

    assert await account.read() == (0, [10, 1])


async def test_each_successful_increment_counts_whatever_its_form(stored_account, seed):
    random = Random(seed)

    async def increment_often():
        count = 0
        for _ in range(10):
            with suppress(GrainError):
                match random.choice([*SAVES, "mutate"]):
                    case "mutate":
                        await stored_account.append_in_place(1)
                    case write:
                        await stored_account.increment(write, random.randrange(6))
                count += 1
        return count

    counts = await asyncio.gather(*(increment_often() for _ in range(6)))

    balance, amounts = await stored_account.read()
    assert balance + len(amounts) == sum(counts) > 0


async def test_only_one_concurrent_call_fills_a_cache(stored_account):
    fills = [stored_account.fill() for _ in range(20)]
    *results, _ = await asyncio.gather(*fills, stored_account.release(), return_exceptions=True)

    assert results.count(None) == 1
    assert await stored_account.read() == (7, [])


async def test_concurrent_calls_may_save_without_reading(stored_account):
    await asyncio.gather(*map(stored_account.set, range(10, 30)))
    assert await stored_account.read() == (29, [])


async def test_the_remedy_loses_no_concurrent_change(account):
    with pytest.raises(GrainError, match=r"and change it, inside one `async with transaction\(self\):`"):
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
