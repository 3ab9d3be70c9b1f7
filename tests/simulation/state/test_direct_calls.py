"""An ordinary transaction cannot change another grain by a direct call, unless that call is safe to repeat."""

import asyncio
from typing import Any

import pytest

from dbgrains import (
    ClusterConfig,
    Grain,
    GrainError,
    Reminders,
    State,
    StateMap,
    group_commit,
    idempotent,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.support.simulation import start_with_client


class Stock(Grain, transactional=True):
    count = State(int, default=10)
    opened = State(int, default=0)

    async def on_started(self) -> None:
        async with transaction(self):
            self.opened.value += 1

    async def on_receive(self, message: str) -> None:
        self.count.value -= 1

    async def take(self) -> None:
        self.count.value -= 1

    @group_commit
    async def take_in_group(self) -> None:
        self.count.value -= 1

    async def take_later(self) -> None:
        await self.outbox.call(self.take)

    async def close(self) -> None:
        await self.forget()

    @transaction(across=True)
    async def take_from(self, other: "Stock") -> None:
        await other.take()

    @idempotent
    async def empty(self) -> None:
        self.count.value = 0

    async def read(self) -> tuple[int, int]:
        return self.count.value, self.opened.value


class Shelf(Grain, transactional=False):
    items = State(list[str], default=[])
    labels = StateMap(str, str)

    async def save(self) -> None:
        self.items.value.append("tea")
        await self.items.save()

    async def save_later(self) -> None:
        self.items.value.append("tea")
        self.items.save_later(within=1)

    async def put(self) -> None:
        await self.labels.put("tea", "green")

    async def save_in_job(self) -> None:
        await self.outbox.call(self.save)

    @readonly
    async def read(self) -> tuple[list[str], int]:
        return self.items.value, await self.labels.count()


class Clerk(Grain):
    async def take(self, stock: Stock) -> None:
        await stock.take()

    async def ask_colleague(self, stock: Stock) -> None:
        await self.context.grain(Clerk, "colleague").take(stock)

    @reentrant
    async def take_concurrently(self, stock: Stock) -> None:
        await asyncio.gather(stock.take(), stock.read())

    async def take_once(self, stock: Stock) -> None:
        await self.context.grain(Stock, stock.cluster_identity.identity, idempotency_key="once").take()

    @idempotent
    async def take_if_full(self, stock: Stock) -> None:
        if (await stock.read())[0] == 10:
            await stock.take()

    async def take_after_reply(self, stock: Stock) -> None:
        async def later():
            await asyncio.sleep(1)
            await stock.take()

        self.task = asyncio.create_task(later())


class Order(Grain, transactional=True):
    async def call_clerk(self, stock: Stock, method: str) -> None:
        await getattr(self.context.grain(Clerk, "ann"), method)(stock)

    async def call_stock(self, stock: Stock, method: str, key: str | None = None) -> Any:
        stock = self.context.grain(Stock, stock.cluster_identity.identity, idempotency_key=key)
        if method == "on_receive":
            return await self.context.cluster.request(stock.cluster_identity.identity, "stock", "take")
        arguments = [self.context.grain(Stock, "spare")] if method == "take_from" else []
        return await getattr(stock, method)(*arguments)

    async def call_shelf(self, shelf: Shelf, method: str) -> None:
        await getattr(shelf, method)()

    async def take_after_commit(self, stock: Stock) -> None:
        async def later():
            await asyncio.sleep(1)
            await stock.take()

        self.task = asyncio.create_task(later())


@pytest.fixture(params=["a", "abc"])
def run(request):
    def run(work):
        async def scenario(sim):
            client = await start_with_client(sim, request.param)
            grain = client.cluster.grain
            await client.process.run(work(grain, grain(Order, "1"), grain(Stock, "tea")))

        kinds = [Stock, Shelf, Clerk, Order]
        stage = Stage(kinds=lambda _: kinds, config=ClusterConfig(), extensions=lambda _: [Reminders()])
        with quiet():
            Simulation(stage).run(scenario)

    return run


@pytest.mark.parametrize("method", ["take", "take_in_group", "take_later", "close", "take_from", "on_receive"])
def test_a_transactional_callee_refuses_its_change(run, method):
    async def work(grain, order, stock):
        with pytest.raises(GrainError, match=r"order/1\.call_stock waits for this call.*across=True.*outbox.*workflow"):
            await order.call_stock(stock, method)
        await asyncio.sleep(5)

        assert [await stock.read(), await grain(Stock, "spare").read()] == [(10, 1)] * 2

    run(work)


@pytest.mark.parametrize("method", ["save", "save_later", "put", "save_in_job"])
def test_a_callee_without_transactions_refuses_its_change(run, method):
    async def work(grain, order, stock):
        with pytest.raises(GrainError, match="across=True"):
            await order.call_shelf(grain(Shelf, "top"), method)
        await asyncio.sleep(5)

        assert await grain(Shelf, "top").read() == ([], 0)

    run(work)


@pytest.mark.parametrize("method", ["take", "ask_colleague", "take_concurrently"])
def test_a_change_through_another_grain_is_refused(run, method):
    async def work(grain, order, stock):
        with pytest.raises(GrainError, match=r"order/1\.call_clerk waits for this call"):
            await order.call_clerk(stock, method)
        assert await stock.read() == (10, 1)

        await getattr(grain(Clerk, "ann"), method)(stock)
        assert await stock.read() == (9, 1)

    run(work)


@pytest.mark.parametrize("method", ["take_once", "take_if_full", "take_after_reply"])
def test_a_grain_in_between_may_make_a_change_that_is_safe_to_repeat_or_not_awaited(run, method):
    async def work(grain, order, stock):
        await order.call_clerk(stock, method)
        await asyncio.sleep(2)

        assert await stock.read() == (9, 1)

    run(work)


def test_a_refused_call_does_not_share_the_write_of_others(run):
    async def work(grain, order, stock):
        calls = [
            stock.take_in_group(),
            order.call_stock(stock, "take_in_group"),
            *(stock.take_in_group() for _ in "abc"),
        ]
        results = await asyncio.gather(*calls, return_exceptions=True)

        assert [result is None for result in results] == [True, False, True, True, True]
        assert await stock.read() == (6, 1)

    run(work)


def test_a_read_works_and_its_activation_may_write(run):
    async def work(grain, order, stock):
        assert await order.call_stock(stock, "read") == [10, 1]

    run(work)


def test_a_call_that_is_safe_to_repeat_works(run):
    async def work(grain, order, stock):
        for _ in range(2):
            await order.call_stock(stock, "take", "order-1")
        assert await stock.read() == (9, 1)

        await order.call_stock(stock, "empty")
        assert await stock.read() == (0, 1)

    run(work)


def test_a_task_may_change_another_grain_after_the_commit(run):
    async def work(grain, order, stock):
        await order.take_after_commit(stock)
        await asyncio.sleep(2)

        assert await stock.read() == (9, 1)

    run(work)
