"""Keyed duplicates of a `@transaction` that has other decorators around it."""

from contextlib import nullcontext
from datetime import timedelta
from functools import wraps

import pytest

from dbgrains import Cluster, Grain, GrainError, State, StorageUnavailableError, oneway, reentrant, transaction
from dbgrains.core.activation import short_outage, store_outage
from dbgrains.core.activation.idempotency import deduplication
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.unit.state.lost_writes import lose_next_write

receipts: list[int] = []


def with_receipt(method):
    @wraps(method)
    async def wrapper(self, cents: int):
        if self.is_closed:
            raise GrainError("closed")
        balance = await method(self, cents)
        receipts.append(cents)
        return balance and [*balance, f"receipt {len(receipts)}"]

    return wrapper


class Wallet(Grain, transactional=False):
    balance = State(int, default=100)
    is_closed = False

    def _debit(self, cents: int) -> list[str]:
        self.balance.value -= cents
        return [f"left {self.balance.value}"]

    @with_receipt
    @transaction
    async def pay(self, cents: int) -> list[str]:
        return self._debit(cents)

    @reentrant
    @with_receipt
    @transaction
    async def pay_interleaved(self, cents: int) -> list[str]:
        return self._debit(cents)

    @oneway
    @with_receipt
    @transaction
    async def donate(self, cents: int) -> None:
        self._debit(cents)

    @with_receipt
    @transaction
    async def on_receive(self, cents: int) -> list[str]:
        return self._debit(cents)

    async def close(self) -> None:
        self.is_closed = True

    async def leave(self) -> int:
        self.context.deactivate()
        return self.balance.value


FIRST_REPLY = ["left 70", "receipt 1"]


@pytest.fixture(autouse=True)
def no_receipts():
    receipts.clear()


@pytest.fixture
def site():
    return MemorySite()


@pytest.fixture
async def shop(site):
    async with cluster_of(1, kinds=[Wallet], site=site) as cluster:
        yield cluster.members[0]


@pytest.fixture(params=["pay", "pay_interleaved", "on_receive"])
def pay(request, shop):
    async def pay(cents):
        if request.param == "on_receive":
            return await shop.request("ada", "wallet", cents, idempotency_key="order-1")
        return await getattr(shop.grain(Wallet, "ada", idempotency_key="order-1"), request.param)(cents)

    return pay


async def test_duplicates_get_first_reply_without_decorators(shop, pay):
    (await pay(30)).clear()
    await shop.grain(Wallet, "ada").close()
    (await pay(30)).clear()

    assert await pay(30) == FIRST_REPLY
    assert receipts == [30]


async def test_reused_key_is_rejected_without_decorators(pay):
    await pay(30)

    with pytest.raises(GrainError) as caught:
        await pay(40)

    assert caught.value.code == "idempotency_key_reused"
    assert await pay(30) == FIRST_REPLY


async def test_decorators_run_once_more_after_reactivation(shop, pay):
    await pay(30)
    await shop.grain(Wallet, "ada").leave()

    assert [await pay(30) for _ in range(2)] == [["left 70", "receipt 2"]] * 2


@pytest.mark.parametrize("cents", [30, 40])
async def test_cached_reply_is_dropped_if_store_lacks_key(shop, pay, cents):
    await pay(30)
    await shop.reminders.pass_time(timedelta(days=2))  # only in the database

    assert [await pay(cents) for _ in range(2)] == [[f"left {70 - cents}", "receipt 2"]] * 2


async def test_cached_reply_outlasts_an_outage(site, pay, monkeypatch):
    for module in (short_outage, store_outage):
        monkeypatch.setattr(module, "STORE_LIMIT_S", 0.3)

    async def fail(verb):
        if verb == "read":
            raise StorageUnavailableError("down")

    await pay(30)
    working, site.database.on_request = site.database.on_request, fail
    with pytest.raises(GrainError, match="down") as caught:
        await pay(30)
    site.database.on_request = working

    assert caught.value.retryable
    assert await pay(30) == FIRST_REPLY


async def test_decorators_finish_a_commit_whose_reply_was_lost(site, pay):
    lose_next_write(site, applied=True)
    try:
        first = await pay(30)
    except GrainError as error:  # only a method is retried automatically, and not `on_receive`
        assert "on_receive" in str(error)
        first = await pay(30)

    assert [first, await pay(30)] == [FIRST_REPLY] * 2


async def test_decorators_rebuild_a_reply_that_was_too_large_to_cache(shop, monkeypatch):
    monkeypatch.setattr(deduplication, "REPLY_BYTES_MAX", 1)
    wallet = shop.grain(Wallet, "ada", idempotency_key="order-1")

    assert [await wallet.pay(30) for _ in range(2)] == [FIRST_REPLY, ["left 70", "receipt 2"]]


async def test_one_way_duplicate_is_skipped(shop):
    for _ in range(3):
        await shop.grain(Wallet, "ada", idempotency_key="gift-1").donate(30)
        await shop.grain(Wallet, "bob").close()

    assert await shop.grain(Wallet, "ada").leave() == 70
    assert receipts == [30]


async def test_interceptors_see_every_duplicate():
    class Audit:
        def __init__(self):
            self.calls = []

        async def start(self, cluster): ...

        async def stop(self): ...

        def around_request(self, request):
            return request

        def around_method(self, method):
            return lambda context, headers: nullcontext(self.calls.append(method.name))

    audit = Audit()
    async with Cluster("shop", kinds=[Wallet], extensions=[audit]) as shop:
        replies = [await shop.grain(Wallet, "ada", idempotency_key="order-1").pay(30) for _ in range(3)]

    assert replies == [FIRST_REPLY] * 3
    assert audit.calls.count("pay") == 3
