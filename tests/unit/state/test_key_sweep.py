"""A deletion erases the answers of a grain's idempotency keys, a page at a time, but not that their calls ran."""

from datetime import timedelta
from uuid import UUID, uuid4

import pytest

from dbgrains import Cluster, Grain, Reminders, State, StorageUnavailableError, transaction, workflow
from dbgrains.state.session import session_of
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.support.keyed_person import SECRET, Person, assert_erased, found_people, person
from tests.unit.state.lost_writes import lose_next_write


class Basket(Grain, transactional=False, listed=True):
    id = State(UUID, default_factory=uuid4)
    items = State(int, default=0)

    @transaction
    async def add(self) -> int:
        self.items.value += 1
        return self.items.value

    async def clear(self) -> None:
        try:
            await self.forget()
        except StorageUnavailableError:
            await self.forget()

    async def leave(self) -> tuple[UUID, int]:
        self.context.deactivate()
        return self.id.value, self.items.value


class Counted(Person, kind="person"):
    async def record(self) -> tuple[int, int]:
        """The record's version, and the number of its buckets."""
        return session_of(self).version, len(session_of(self).keys.buckets)


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr("dbgrains.state.receipts.key_sweep.SWEEP_PAGE", 2)


@pytest.fixture
async def town():
    async with Cluster("town", kinds=[Counted]) as cluster:
        yield cluster


async def test_repeated_deletions_erase_everything_in_one_bucket(town, small_pages):
    for key in range(0, 40, 2):
        await person(town, key).move(key)
        await person(town, key + 1).move(key + 1)
        await person(town, f"close {key}").close()

        await assert_erased(person(town, key).move(key))
    await person(town, "new").move(0)

    assert await person(town, "new").move(0) == f"0 {SECRET}"
    await town.reminders.pass_time(timedelta(minutes=3))
    assert await person(town).stored() == (61, 1)
    assert await person(town, "new").move(0) == f"0 {SECRET}"
    assert (await town.grain(Counted, "ada").record())[1] == 1


async def test_new_bucket_does_not_postpone_erasure(town, small_pages):
    for key in range(5):
        await person(town, key).move(key)
    await town.reminders.pass_time(timedelta(hours=7))

    await person(town, "close").close()
    await town.reminders.pass_time(timedelta(seconds=1))

    assert await person(town).stored() == (6, 0)


async def test_record_goes_with_its_last_key(town):
    await person(town, "a").move(1)
    await person(town).close()

    await town.reminders.pass_time(timedelta(days=2))

    assert await town.grain(Counted, "ada").record() == (0, 0)
    assert not await town.reminders.store.count("person/ada")


async def test_deletion_without_keys_leaves_nothing(town):
    await person(town).move(1)

    await person(town).close()

    assert await town.grain(Counted, "ada").record() == (0, 0)


async def test_deleting_made_up_identities_stores_a_bounded_amount(monkeypatch):
    class Payer(Person, kind="person"):
        async def pay_out(self) -> None:
            await self.outbox.call(self.context.grain(Person, "house").receive)
            await self.forget()

    monkeypatch.setattr("dbgrains.state.receipts.key_limit.BYTES_PER_HOUR", 1)
    async with Cluster("town", kinds=[Payer]) as town:
        await person(town, name="bob").move(1)

        await person(town, "a", "made up").close()
        await person(town, "a", "bob").close()
        await town.grain(Payer, "eve", idempotency_key="a").pay_out()

        assert [(await person(town, name=name).stored())[0] for name in ("made up", "bob", "eve")] == [0, 1, 1]


async def test_forget_after_keeps_keys():
    async with Cluster("town", kinds=[Person.kind(idle_timeout_s=60, forget_after=600)]) as town:
        await person(town, "a").move(1)
        await person(town).leave()

        await town.reminders.pass_time(timedelta(minutes=20))

        assert await person(town).stored() == (1, 0)
        await assert_erased(person(town, "a").move(1))
        assert await found_people(town) == [[], []]


async def test_defaults_wait_for_the_first_data():
    async with Cluster("shop", kinds=[Basket]) as shop:
        basket = shop.grain(Basket, "ada")
        await shop.grain(Basket, "ada", idempotency_key="a").add()
        await basket.clear()

        assert await shop.find(Basket).count() == 0
        await basket.add()
        assert await basket.leave() == await basket.leave()


@pytest.mark.parametrize("applied", [True, False])
async def test_deletion_in_doubt_keeps_keys(applied):
    site = MemorySite()
    async with cluster_of(1, kinds=[Basket], site=site, extensions=lambda: [Reminders()]) as cluster:
        (shop,) = cluster.members
        await shop.grain(Basket, "ada", idempotency_key="a").add()
        lose_next_write(site, applied=applied)

        await shop.grain(Basket, "ada").clear()

        await assert_erased(shop.grain(Basket, "ada", idempotency_key="a").add())
        assert (await shop.grain(Basket, "ada").leave())[1] == 0


async def test_workflow_may_delete_with_a_result():
    """A resend of its call must not find an erased result, which would block the run."""

    class Clerk(Grain):
        @workflow
        async def archive(self) -> str:
            return await self.context.grain(Person, "ada").take_out()

    async with Cluster("town", kinds=[Person, Clerk]) as town:
        await person(town).move(1)

        assert await (await town.grain(Clerk, "bob").archive.start()).result() == f"1 {SECRET}"
        assert await person(town).stored() == (0, 0)
