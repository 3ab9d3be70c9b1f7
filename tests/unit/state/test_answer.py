"""The first answer to an idempotency key is final: a result or a rejection, but not a bug or a "not yet"."""

import asyncio
from contextlib import suppress
from functools import wraps
from uuid import uuid4

import httpx
import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Grain,
    GrainError,
    Outcome,
    State,
    StorageUnavailableError,
    group_commit,
    readonly,
    reentrant,
    transaction,
    workflow,
)
from dbgrains.asgi import gateway
from dbgrains.state.receipts import key_limit
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.unit.state.lost_writes import lose_next_write

attempts: list[str] = []


class DeclinedError(GrainError, keep_class=True):
    code = "declined"
    missing: int = 0


class NotYetError(GrainError, keep_class=False):
    code = "not_yet"
    retryable = True


class KeptNotYetError(NotYetError, keep_class=True):
    pass


def declined():
    error = DeclinedError("too little", details={"currency": "EUR"})
    error.missing = 70
    return error


ERRORS = {
    "declined": declined,
    "plain": lambda: GrainError("too little", code="declined"),
    "not yet": lambda: NotYetError("no such order"),
    "kept not yet": lambda: KeptNotYetError("no such order"),
    "no code": lambda: GrainError("oops"),
    "not implemented": lambda: GrainError("soon", code="not_implemented"),
    "bug": lambda: KeyError("oops"),
    "outage": lambda: StorageUnavailableError("down"),
}


def retried(method):
    @wraps(method)
    async def run(self, error):
        attempts.append("decorator")
        with suppress(GrainError):
            return await method(self, error)
        await self.top_up_if_asked()
        return await method(self, error)

    return run


def translated(method):
    @wraps(method)
    async def run(self, error):
        try:
            return await method(self, error)
        except KeyError, StorageUnavailableError:
            raise declined() from None

    return run


class Wallet(Grain, transactional=True):
    balance = State(int, default=0)
    tops_up = False

    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

    async def top_up_if_asked(self) -> None:
        if self.tops_up:
            self.balance.value += 100

    async def ask_for_top_up(self) -> None:
        self.tops_up = True

    def _pay(self, error):
        attempts.append("method")
        self.balance.value -= 70
        if self.balance.value < 0:
            raise ERRORS[error]()
        return "paid"

    async def pay(self, error: str) -> str:
        return self._pay(error)

    @group_commit
    async def pay_in_group(self, error: str) -> str:
        return self._pay(error)

    @reentrant
    @transaction
    async def pay_interleaved(self, error: str) -> str:
        return self._pay(error)

    @retried
    @transaction
    async def pay_with_retry(self, error: str) -> str:
        return self._pay(error)

    @translated
    @transaction
    async def pay_translated(self, error: str) -> str:
        return self._pay(error)

    async def on_receive(self, error: str) -> str:
        return self._pay(error)

    async def pay_later(self, error: str) -> None:
        await self.outbox.call(self.pay, error)

    async def describe(self, length: int) -> str:
        return f"{self.balance.value:{length}}"

    @readonly
    async def leave(self) -> int:
        self.context.deactivate()
        return self.balance.value


class Order(Grain):
    async def forward(self, error: str) -> str:
        return await self.context.grain(Wallet, "ada").pay(error)

    async def pay_first(self, error: str) -> None:
        await self.context.grain(Wallet, "ada", idempotency_key=str(uuid4())).add(1)
        raise ERRORS[error]()

    @workflow
    async def collect(self, error: str) -> str:
        wallet = self.context.grain(Wallet, "ada", idempotency_key="order-1")
        try:
            return await wallet.pay(error)
        except GrainError as caught:
            return caught.code


def ada(cluster, key=None):
    return cluster.grain(Wallet, "ada", idempotency_key=key)


async def error_of(call):
    with pytest.raises(GrainError) as caught:
        await call
    return caught.value


async def top_up_and_reactivate(cluster):
    await ada(cluster).add(100)
    await ada(cluster).leave()
    return await ada(cluster).add(0)


@pytest.fixture(autouse=True)
def _no_attempts():
    attempts.clear()


@pytest.fixture
def site():
    return MemorySite()


@pytest.fixture
async def shop(site):
    async with cluster_of(1, kinds=[Wallet, Order], site=site) as cluster:
        yield cluster.members[0]


@pytest.fixture(params=["pay", "pay_in_group", "pay_interleaved", "pay_with_retry", "on_receive"])
def pay(request, shop):
    def pay(error, key="order-1"):
        if request.param == "on_receive":
            return shop.request("ada", "wallet", error, idempotency_key=key)
        return getattr(ada(shop, key), request.param)(error)

    return pay


@pytest.mark.parametrize("balance", [0, 10], ids=["no data", "data"])
@pytest.mark.parametrize("error", ["declined", "plain"])
async def test_rejection_is_final_and_rolled_back(shop, pay, error, balance):
    await ada(shop).add(balance)
    first = await error_of(pay(error))
    assert await top_up_and_reactivate(shop) == 100 + balance

    duplicate = await error_of(pay(error))

    assert (type(duplicate), str(duplicate), vars(duplicate)) == (type(first), str(first), vars(first))
    assert await ada(shop).add(0) == 100 + balance
    assert await pay(error, "order-2") == "paid"


async def test_rejected_key_is_not_free_for_other_arguments(shop, pay):
    await error_of(pay("declined"))
    await top_up_and_reactivate(shop)

    assert (await error_of(pay("plain"))).code == "idempotency_key_reused"


async def test_rejection_expires_after_a_day(shop):
    await error_of(ada(shop, "a").pay("declined"))
    await top_up_and_reactivate(shop)
    await shop.pass_time(23 * 3600)
    await error_of(ada(shop, "a").pay("declined"))
    await shop.pass_time(2 * 3600)

    assert await ada(shop, "a").pay("declined") == "paid"


@pytest.mark.parametrize("error", ["not yet", "no code", "not implemented", "bug"])
async def test_other_errors_store_nothing(shop, pay, error):
    await error_of(pay(error))
    await top_up_and_reactivate(shop)

    assert await pay(error) == "paid"


async def test_retryable_error_is_not_cached(shop, pay):
    assert (await error_of(pay("not yet"))).retryable
    await ada(shop).add(100)

    assert await pay("not yet") == "paid"


@pytest.mark.parametrize(("error", "is_retryable"), [("not yet", True), ("kept not yet", True), ("declined", False)])
async def test_every_caller_sees_whether_an_error_is_retryable(error, is_retryable):
    async with cluster_of(2, kinds=[Wallet, Order]) as cluster:
        for member in cluster.members:  # the grains are remote for one of them
            direct = await error_of(ada(member).pay(error))
            forwarded = await error_of(member.grain(Order, "1").forward(error))
            transport = httpx.ASGITransport(gateway(member, kinds=[Wallet]))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as web:
                response = await web.post("/wallet/ada/pay", json={"error": error})

            assert (direct.retryable, forwarded.retryable, direct.outcome) == (is_retryable, is_retryable, Outcome.RAN)
            assert (response.status_code, "Retry-After" in response.headers) == (422, is_retryable)


@pytest.mark.parametrize("error", ["not yet", "kept not yet"])
async def test_error_is_not_retryable_after_a_side_effect(shop, error):
    for _ in range(2):
        assert not (await error_of(shop.grain(Order, "1", idempotency_key="a").pay_first(error))).retryable

    assert await ada(shop).add(0) == 1


async def test_retryable_error_of_can_spawn_is_left_to_the_caller():
    def can_spawn(identity):
        attempts.append(identity)
        raise NotYetError

    async with cluster_of(1, kinds=[Wallet.kind(can_spawn=can_spawn)]) as cluster:
        error = await error_of(ada(cluster.members[0]).add(1))

    assert (error.retryable, attempts) == (True, ["ada"])


@pytest.mark.parametrize("is_applied", [True, False])
async def test_caller_gets_no_rejection_that_is_not_stored(shop, site, pay, is_applied):
    await ada(shop).add(10)
    lose_next_write(site, applied=is_applied)
    first = await error_of(pay("declined"))  # a method waits for a resend of the write, but `on_receive` does not
    await top_up_and_reactivate(shop)

    if first.code == "declined" or is_applied:
        assert (await error_of(pay("declined"))).code == "declined"
    else:
        assert (first.raised, await pay("declined")) == (StorageUnavailableError, "paid")


async def test_retry_decorator_gets_its_second_attempt(shop):
    await ada(shop).ask_for_top_up()

    assert [await ada(shop, "a").pay_with_retry("declined") for _ in range(2)] == ["paid", "paid"]
    assert attempts == ["decorator", "method", "method"]


async def test_duplicate_of_a_rejection_skips_the_decorators(shop):
    for _ in range(2):
        assert (await error_of(ada(shop, "a").pay_with_retry("declined"))).code == "declined"

    assert attempts == ["decorator", "method", "method"]


async def test_exception_that_a_decorator_turns_into_a_rejection_is_final(shop):
    first = await error_of(ada(shop, "a").pay_translated("bug"))
    await top_up_and_reactivate(shop)

    duplicate = await error_of(ada(shop, "a").pay_translated("bug"))

    assert (type(duplicate), vars(duplicate), await ada(shop).add(0)) == (DeclinedError, vars(first), 100)


async def test_outage_that_a_decorator_turns_into_a_rejection_is_not_stored(shop):
    await error_of(ada(shop, "a").pay_translated("outage"))
    await top_up_and_reactivate(shop)

    assert await ada(shop, "a").pay_translated("outage") == "paid"


async def test_rejected_job_is_retried(shop):
    await ada(shop).pay_later("declined")
    await shop.pass_time(1)
    await ada(shop).add(100)
    await shop.pass_time(3600)

    assert await ada(shop).add(0) == 30


@pytest.mark.parametrize(("error", "code"), [("declined", "declined"), ("not yet", "not_yet")])
async def test_workflow_gets_the_error_and_its_key_stays_free(shop, error, code):
    assert await shop.grain(Order, "1").collect(error) == code
    await top_up_and_reactivate(shop)

    assert await shop.grain(Order, "2").collect(error) == "paid"


async def test_result_of_a_grain_without_data_is_final(shop):
    assert await ada(shop, "a").describe(1) == "0"
    await top_up_and_reactivate(shop)

    assert await ada(shop, "a").describe(1) == "0"


@pytest.mark.parametrize(("length", "stored"), [(None, 9), (1, 9), (4_000, 1)], ids=["rejection", "result", "large"])
async def test_made_up_identities_store_a_bounded_amount(shop, monkeypatch, length, stored):
    async def answer(identity):
        wallet = shop.grain(Wallet, identity, idempotency_key="a")
        try:
            return await (wallet.pay("plain") if length is None else wallet.describe(length))
        except GrainError as error:
            return error.code

    monkeypatch.setattr(key_limit, "BYTES_PER_HOUR", 10_000)
    identities = [str(number) for number in range(20)]
    with capture_logs() as logs:
        first = [await answer(identity) for identity in identities]
    for identity in identities:
        await shop.grain(Wallet, identity).add(100)
    cached = [await answer(identity) for identity in identities]
    await asyncio.gather(*(shop.grain(Wallet, identity).leave() for identity in identities))

    assert cached == first == first[:1] * 20
    assert [await answer(identity) for identity in identities].count(first[0]) == stored
    assert any("too many keyed calls" in line["event"] for line in logs)


async def test_limit_spares_grains_with_data(shop, monkeypatch):
    monkeypatch.setattr(key_limit, "BYTES_PER_HOUR", 1)
    await ada(shop).add(10)
    await error_of(ada(shop, "a").pay("declined"))
    await top_up_and_reactivate(shop)

    assert (await error_of(ada(shop, "a").pay("declined"))).code == "declined"
