"""A transaction cannot publish or make a one-way call, unless that is declared safe to keep after a rollback."""

import asyncio
from typing import ClassVar

import pytest

from dbgrains import Cluster, Grain, GrainError, State, idempotent, oneway, reentrant, transaction
from tests.support.waiting import until


class Warehouse(Grain):
    def __init__(self) -> None:
        self.packed: list[str] = []

    async def on_receive(self, order: str) -> None:
        self.packed.append(order)

    @oneway
    async def pack(self, order: str) -> None:
        self.packed.append(order)

    @oneway
    @idempotent
    async def pack_once(self, order: str) -> None:
        self.packed.append(order)

    async def pack_as_job(self, order: str) -> None:
        self.packed.append(order)

    async def read(self) -> list[str]:
        return self.packed


def warehouse(cluster, **options):
    return cluster.grain(Warehouse, "main", **options)


async def produce(cluster):
    async with cluster.batching_producer("orders") as producer:
        await producer.produce("tea")


REFUSED = {
    "one-way": lambda cluster: warehouse(cluster).pack("tea"),
    "publish": lambda cluster: cluster.publisher().publish("orders", "tea"),
    "batch": lambda cluster: cluster.publisher().publish_batch("orders", ["tea"], wait_for="delivered"),
    "produce": produce,
}
DECLARED = {
    "keyed one-way": lambda cluster: warehouse(cluster, idempotency_key="k").pack("tea"),
    "idempotent one-way": lambda cluster: warehouse(cluster).pack_once("tea"),
    "keyed publish": lambda cluster: cluster.publisher().publish("orders", "tea", idempotency_key="k"),
}
SENDS = REFUSED | DECLARED


class Shop(Grain, transactional=True):
    orders = State(int, default=0)
    member: ClassVar[Cluster]

    async def order(self, send: str, is_global: bool = False) -> None:
        self.orders.value += 1
        await SENDS[send](self.member if is_global else self.context.cluster)

    async def order_with_job(self) -> None:
        await self.outbox.call(warehouse(self.context.cluster).pack_as_job, "tea")

    @reentrant
    async def order_then_send(self, send: str) -> None:
        async with transaction(self):
            self.orders.value += 1
        await SENDS[send](self.context.cluster)

    async def order_and_send_in_background(self, send: str) -> None:
        async def later():
            await self.is_released.wait()
            await SENDS[send](self.context.cluster)

        self.orders.value += 1
        self.is_released = asyncio.Event()
        self.task = asyncio.create_task(later())

    async def release(self) -> None:
        self.is_released.set()

    async def count(self) -> int:
        return self.orders.value


@pytest.fixture
async def cluster():
    async with Cluster("shop", kinds=[Shop, Warehouse]) as cluster:
        Shop.member = cluster
        await cluster.subscribe("orders", warehouse(cluster), guarantee="at_most_once")
        yield cluster
        del Shop.member


async def until_packed(cluster, orders):
    async def is_packed():
        return await warehouse(cluster).read() == orders

    await until(is_packed)


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize("send", REFUSED)
async def test_a_send_that_would_outlive_a_rollback_is_refused(cluster, send, is_global):
    shop = cluster.grain(Shop, "a")

    with pytest.raises(GrainError, match=r"transaction of shop/a\.order cannot .*self\.outbox"):
        await shop.order(send, is_global)

    await cluster.publisher().publish("orders", "last", wait_for="delivered")
    assert (await shop.count(), await warehouse(cluster).read()) == (0, ["last"])


async def test_the_remedy_for_a_one_way_call_works(cluster):
    shop = cluster.grain(Shop, "a")
    with pytest.raises(GrainError, match=r"Remove @oneway from the method, and use `self\.outbox\.call`"):
        await shop.order("one-way")

    await shop.order_with_job()

    await until_packed(cluster, ["tea"])


@pytest.mark.parametrize("send", DECLARED)
async def test_a_send_that_is_safe_to_repeat_works(cluster, send):
    await cluster.grain(Shop, "a").order(send)

    await until_packed(cluster, ["tea"])


@pytest.mark.parametrize("send", REFUSED)
async def test_a_send_after_the_block_works(cluster, send):
    await cluster.grain(Shop, "a").order_then_send(send)

    await until_packed(cluster, ["tea"])


@pytest.mark.parametrize("send", REFUSED)
async def test_a_task_that_outlives_the_commit_can_send(cluster, send):
    await cluster.grain(Shop, "a").order_and_send_in_background(send)
    await cluster.grain(Shop, "a").release()

    await until_packed(cluster, ["tea"])
