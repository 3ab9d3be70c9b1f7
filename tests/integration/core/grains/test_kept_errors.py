"""An error with `keep_class=True` reaches every kind of Python caller as its own class."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from decimal import Decimal

import httpx
import pytest

from dbgrains import Cluster, Grain, GrainError, Outcome, State, SyncCluster, transaction, workflow
from dbgrains.asgi import gateway
from dbgrains.testing import cluster_of


@dataclass
class Hold:
    amount: Decimal


class BankError(GrainError, keep_class=True):
    pass


class OverdrawnError(BankError):
    code = "overdrawn"

    def __init__(self, holds: list[Hold]) -> None:
        super().__init__("too little left", details={"left": 1})
        self.holds = holds


class LateError(BankError, TimeoutError):
    code = "late"


HOLDS = [Hold(Decimal("2.50"))]


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    async def withdraw(self) -> None:
        raise OverdrawnError(HOLDS)

    async def expire(self) -> None:
        raise LateError("too late")

    @transaction
    async def relay(self) -> None:
        await self.context.grain(Account, "other").withdraw()

    async def statement(self) -> AsyncIterator[int]:
        yield 1
        raise OverdrawnError(HOLDS)

    @workflow
    async def transfer(self) -> None:
        await self.context.grain(Account, "other").withdraw()

    @workflow
    async def parent(self) -> None:
        await self.transfer()


async def read_statement(account):
    return [line async for line in account.statement()]


def assert_is_whole(error):
    assert type(error) is OverdrawnError
    assert (str(error), error.code, error.details, error.holds) == ("too little left", "overdrawn", {"left": 1}, HOLDS)
    assert (error.type_name, error.outcome, error.retryable) == ("OverdrawnError", Outcome.RAN, False)


@pytest.mark.parametrize("method", ["withdraw", "relay", "statement", "transfer", "parent"])
async def test_local_caller_catches_the_class(method):
    async with Cluster("bank", kinds=[Account]) as cluster:
        account = cluster.grain(Account, "ada")

        with pytest.raises(BankError) as caught:
            await (read_statement(account) if method == "statement" else getattr(account, method)())

    assert_is_whole(caught.value)


async def test_remote_caller_catches_the_class():
    async with cluster_of(2, kinds=[Account], client=True) as cluster:
        account = cluster.client.grain(Account, "ada")

        for call in (account.withdraw, account.relay, account.parent, lambda: read_statement(account)):
            with pytest.raises(BankError) as caught:
                await call()

            assert_is_whole(caught.value)


def test_synchronous_caller_catches_the_class():
    with SyncCluster("bank", kinds=[Account]) as cluster, pytest.raises(BankError) as caught:
        cluster.grain(Account, "ada").withdraw()

    assert_is_whole(caught.value)


@pytest.mark.parametrize("method", ["withdraw", "relay"])
async def test_each_duplicate_gets_its_own_attributes(method):
    async with Cluster("bank", kinds=[Account]) as cluster:
        for _ in range(3):
            with pytest.raises(OverdrawnError) as caught:
                await getattr(cluster.grain(Account, "ada", idempotency_key="once"), method)()

            assert caught.value.holds.pop() == Hold(Decimal("2.50"))


@pytest.mark.parametrize(
    ("method", "body"),
    [
        ("withdraw", {"error": "too little left", "code": "overdrawn", "details": {"left": 1}}),
        ("expire", {"error": "too late", "code": "late", "details": {}}),
    ],
)
async def test_http_client_sees_neither_class_nor_attributes(method, body):
    async with Cluster("bank", kinds=[Account]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Account]))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            response = await client.post(f"/account/ada/{method}", json={})

    assert (response.status_code, response.json()) == (422, body | {"outcome": "RAN"})


@pytest.mark.parametrize(("options", "hints"), [({}, 1), ({"keep_class": False}, 0)])
async def test_other_subclass_is_flattened_with_one_hint_unless_chosen(options, hints, caplog):
    class SoldOutError(GrainError, **options):
        pass

    class Shop(Grain):
        async def buy(self) -> None:
            raise SoldOutError

    async with Cluster("shop", kinds=[Shop]) as cluster:
        for _ in range(2):
            with pytest.raises(GrainError) as caught:
                await cluster.grain(Shop, "main").buy()

    assert type(caught.value) is GrainError
    assert caplog.text.count("`except SoldOutError`") == hints
