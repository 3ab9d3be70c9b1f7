"""Replacing a grain's method with `patch.object` or `monkeypatch`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from unittest.mock import ANY, AsyncMock, Mock, patch

import pytest

from dbgrains import Cluster, Grain, RequestError, reentrant, workflow
from dbgrains.testing.cluster_fixture import cluster_of


class Payment(Grain):
    async def charge(self, cents: int) -> str:
        return "real"


class Inheriting(Payment):
    pass


class Stored(Payment, transactional=True):
    pass


class Feed(Grain):
    async def ask_itself(self) -> str:
        return await self.context.grain(Feed, self.context.identity).peek()

    @reentrant
    async def peek(self) -> str:
        return "real"

    async def items(self) -> AsyncIterator[str]:
        yield "real"


@pytest.fixture
async def cluster():
    async with Cluster("test", kinds=[Payment, Inheriting, Stored, Feed]) as cluster:
        yield cluster


async def suspending(self, cents):
    async with asyncio.timeout(10):
        await asyncio.sleep(0)
    return "fake"


@pytest.mark.parametrize("fake", [AsyncMock(return_value="fake"), Mock(return_value="fake"), suspending])
@pytest.mark.parametrize(
    ("patched", "called"),
    [(Payment, Payment), (Payment, Inheriting), (Inheriting, Inheriting), (Stored, Stored), (Payment, Stored)],
)
async def test_a_patch_applies_until_it_is_undone(cluster, patched, called, fake):
    active = cluster.grain(called, "active")
    await active.charge(1)

    with patch.object(patched, "charge", fake):
        assert await active.charge(1) == "fake"
        assert await cluster.grain(called, "new", idempotency_key="key").charge(1) == "fake"

    assert await active.charge(1) == "real"


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_fake_that_suspends_runs_one_call_at_a_time_in_order(monkeypatch, is_remote):
    events = []

    async def charge(self, cents):
        events.append(cents)
        await asyncio.sleep(0)
        events.append(cents)
        return str(cents)

    async with cluster_of(1, kinds=[Payment]) as fixture:
        payment = (await fixture.add_client() if is_remote else fixture.members[0]).grain(Payment, "ada")
        monkeypatch.setattr(Payment, "charge", charge)

        assert await asyncio.gather(*map(payment.charge, range(3))) == ["0", "1", "2"]
        assert events == [0, 0, 1, 1, 2, 2]


async def test_a_patch_does_not_leak_through_a_shared_kind():
    kind = Payment.kind()
    with patch.object(Payment, "charge", autospec=True, return_value="fake") as charge:
        async with Cluster("first", kinds=[kind]) as cluster:
            assert await cluster.grain(Payment, "ada").charge(5) == "fake"

    async with Cluster("second", kinds=[kind]) as cluster:
        assert await cluster.grain(Payment, "ada").charge(5) == "real"
    charge.assert_awaited_once_with(ANY, 5)


async def test_interleaved_methods_and_streams_can_be_patched(cluster, monkeypatch):
    async def items(self):
        yield "fake"

    monkeypatch.setattr(Feed, "items", items)
    monkeypatch.setattr(Feed, "peek", AsyncMock(return_value="fake"))
    feed = cluster.grain(Feed, "ada")

    assert await feed.ask_itself() == "fake"
    assert [item async for item in feed.items()] == ["fake"]


@pytest.mark.parametrize("method", ["peek", "ask_itself"])
async def test_a_replacement_that_is_no_method_fails_the_call(cluster, method):
    call = getattr(cluster.grain(Feed, "ada"), method)

    with patch.object(Feed, "peek", "fake"), pytest.raises(RequestError, match="has no method 'peek'"):
        await call()

    assert await call() == "real"


async def test_the_turn_timeout_applies_to_a_fake(monkeypatch):
    async with Cluster("test", kinds=[Payment.kind(turn_timeout_s=0.01)]) as cluster:
        monkeypatch.setattr(Payment, "charge", lambda *_: asyncio.Event().wait())

        with pytest.raises(RequestError, match="turn_timeout_s"):
            await cluster.grain(Payment, "ada").charge(1)


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize(
    "fake", [AsyncMock(return_value="fake"), Mock(return_value="fake"), suspending, workflow(suspending)]
)
async def test_a_patch_of_a_workflow_applies_until_it_is_undone(fake, is_early):
    class Order(Grain):
        @workflow
        async def pay(self, cents: int) -> str:
            return "real"

    with ExitStack() as patches:
        if is_early:
            patches.enter_context(patch.object(Order, "pay", fake))
        async with Cluster("test", kinds=[Order]) as cluster:
            patches.enter_context(patch.object(Order, "pay", fake))
            run = await cluster.grain(Order, 7).pay.start(1)
            assert await run.result() == "fake"

            patches.close()
            assert await cluster.grain(Order, 7).pay(1) == "real"


async def test_a_workflow_that_is_patched_with_autospec_fails_its_run():
    class Order(Grain):
        @workflow
        async def ship(self) -> None: ...

    with patch.object(Order, "ship", autospec=True):
        async with Cluster("test", kinds=[Order]) as cluster:
            with pytest.raises(RequestError, match="without autospec"):
                await cluster.grain(Order, 7).ship()


async def test_the_fake_of_a_hook_may_suspend(cluster, monkeypatch):
    monkeypatch.setattr(Payment, "on_started", lambda self: suspending(self, 0))
    monkeypatch.setattr(Payment, "on_receive", suspending)

    assert await cluster.request("ada", "payment", "hello") == "fake"


async def test_a_subclass_with_the_same_kind_replaces_a_workflow():
    class Order(Grain):
        @workflow
        async def ship(self) -> str:
            return "real"

    class FakeOrder(Order, kind="order"):
        @workflow
        async def ship(self) -> str:
            return "fake"

    async with Cluster("test", kinds=[FakeOrder]) as cluster:
        assert await cluster.grain(Order, 7).ship() == "fake"
