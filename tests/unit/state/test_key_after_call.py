"""A method that is not a transaction stores its idempotency key if it has saved and returned."""

import asyncio
from contextlib import nullcontext

import pytest

from dbgrains import Grain, GrainError, State, StateMap, StorageUnavailableError, oneway, reentrant, transaction
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.waiting import until
from tests.unit.state.lost_writes import lose_next_write


class Account(Grain, transactional=False):
    balance = State(int, default=0)
    deposits = StateMap(int, int)

    async def deposit(self, amount: int) -> int:
        await self.balance.save(self.balance.value + amount)
        if amount < 0:
            raise GrainError("negative", code="negative")
        return self.balance.value

    @reentrant
    async def deposit_interleaved(self, amount: int) -> int:
        return await self.deposit(amount)

    async def deposit_in_block(self, amount: int) -> int:
        async with transaction(self):
            self.balance.value += amount
        return self.balance.value

    async def on_receive(self, amount: int) -> int:
        return await self.deposit(amount)

    @oneway
    async def donate(self, amount: int) -> None:
        await self.deposit(amount)

    async def deposit_by_job(self, amount: int) -> int:
        await self.outbox.call_later(60, self.deposit, amount)
        return amount

    @reentrant
    async def wait_for(self, balance: int) -> int:
        await until(lambda: self.balance.value >= balance)
        return self.balance.value

    async def close(self, in_block: bool) -> None:
        async with transaction(self) if in_block else nullcontext():
            await self.forget()

    async def leave(self) -> int:
        self.context.deactivate()
        return self.balance.value


def ada(cluster, key=None):
    return cluster.grain(Account, "ada", idempotency_key=key)


@pytest.fixture
def site():
    return MemorySite()


@pytest.fixture
def writes(site):
    """The state writes so far."""
    found = []

    async def count(verb):
        if verb == "write":
            found.append(verb)

    site.database.on_reply = count
    return found


@pytest.fixture
async def bank(site):
    async with cluster_of(1, kinds=[Account], site=site) as cluster:
        yield cluster.members[0]


@pytest.fixture(params=["deposit", "deposit_interleaved", "deposit_in_block", "on_receive"])
def deposit(request, bank):
    def deposit(amount, key="a"):
        if request.param == "on_receive":
            return bank.request("ada", "account", amount, idempotency_key=key)
        return getattr(ada(bank, key), request.param)(amount)

    return deposit


async def test_key_survives_reactivation(bank, deposit, writes):
    assert [await deposit(5), await deposit(5)] == [5, 5]
    await ada(bank).leave()

    assert [await deposit(5), await deposit(5, "b")] == [5, 10]
    assert len(writes) == 4


async def test_other_arguments_are_rejected(bank, deposit):
    await deposit(5)
    await ada(bank).leave()

    with pytest.raises(GrainError) as caught:
        await deposit(6)
    assert caught.value.code == "idempotency_key_reused"


async def test_one_way_call_stores_its_key(bank):
    for _ in range(2):
        await ada(bank, "a").donate(5)
        assert await ada(bank).leave() == 5


@pytest.mark.parametrize("balance", [0, 10], ids=["no data", "data"])
async def test_duplicate_stores_no_second_job(bank, balance):
    if balance:
        await ada(bank).deposit(balance)
    for _ in range(2):
        assert await ada(bank, "a").deposit_by_job(5) == 5
        await ada(bank).leave()
    await bank.pass_time(120)

    assert await ada(bank).leave() == balance + 5


@pytest.mark.parametrize("first_key", [None, "first"])
@pytest.mark.parametrize("in_block", [False, True])
async def test_duplicate_of_a_deletion_spares_the_new_grain(bank, in_block, first_key):
    await ada(bank, first_key).deposit(5)
    await ada(bank, "a").close(in_block)
    await ada(bank).deposit(7)

    with pytest.raises(GrainError) as caught:
        await ada(bank, "a").close(in_block)

    assert (caught.value.code, await ada(bank).leave()) == ("idempotency_result_lost", 7)


async def test_unacknowledged_deletion_has_its_key(bank, site):
    await ada(bank).deposit(5)
    lose_next_write(site, applied=True)
    with pytest.raises(GrainError):
        await ada(bank, "a").close(False)
    assert await ada(bank).deposit(7) == 7

    with pytest.raises(GrainError, match="deleted"):
        await ada(bank, "a").close(False)
    assert await ada(bank).leave() == 7


async def test_call_that_raises_makes_no_second_write(bank, writes):
    with pytest.raises(GrainError, match="negative"):
        await ada(bank, "a").deposit(-5)

    assert len(writes) == 1


async def test_reader_makes_no_write_although_another_call_saves(bank, writes):
    await asyncio.gather(ada(bank, "a").wait_for(5), ada(bank).deposit(5))

    assert len(writes) == 1


@pytest.mark.parametrize("hook", ["on_request", "on_reply"], ids=["lost", "applied"])
async def test_failed_second_write_fails_no_call(bank, site, deposit, hook):
    seen = []

    async def fail_second_write(verb):
        seen.append(verb)
        if verb == "write" and seen.count(verb) == 2:
            raise StorageUnavailableError("lost")

    setattr(site.database, hook, fail_second_write)

    assert [await deposit(5), await deposit(5), await deposit(5, "b")] == [5, 5, 10]
    assert [await ada(bank).leave() for _ in range(2)] == [10, 10]
