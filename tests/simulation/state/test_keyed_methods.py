"""A keyed method that is no transaction changes other grains only in ways that its retry does not repeat."""

import asyncio
from functools import wraps

import httpx
import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    Grain,
    GrainError,
    Reminders,
    State,
    Topics,
    idempotent,
    oneway,
    reentrant,
    transaction,
    workflow,
)
from dbgrains.asgi import gateway
from dbgrains.testing import Simulation, Stage, virtual_clock
from dbgrains.testing.simulation.storm import quiet
from tests.support.simulation import start_with_client

ADVICE = r"has an idempotency key and is no transaction.*idempotency_key=self\.context\.idempotency_key"


class Stock(Grain, transactional=True):
    count = State(int, default=10)

    async def take(self) -> None:
        self.count.value -= 1

    @oneway
    async def take_one_way(self) -> None:
        self.count.value -= 1

    @idempotent
    async def keep_nine(self) -> None:
        self.count.value = 9

    @idempotent
    @oneway
    async def keep_nine_one_way(self) -> None:
        self.count.value = 9

    async def subscribe(self) -> None:
        await self.context.cluster.subscribe("orders", self.cluster_identity, guarantee="at_most_once")

    async def on_receive(self, message: str) -> None:
        self.count.value -= 1

    async def read(self) -> int:
        return self.count.value


def takes_first(method):
    @wraps(method)
    async def wrapper(self):
        await self.context.grain(Stock, "tea").take()
        return await method(self)

    return wrapper


class Clerk(Grain):
    """It has no state. Each method that succeeds takes one item."""

    async def on_started(self) -> None:
        self.stock = self.context.grain(Stock, "tea")
        self.producer = self.context.cluster.batching_producer("orders")
        await self.context.cluster.publisher().publish("arrivals", "a clerk")

    async def on_receive(self, message: str) -> str:
        await self.stock.take()
        return message

    async def call(self) -> None:
        await self.stock.take()

    async def call_through_cluster(self) -> None:
        await self.context.system.cluster.grain(Stock, "tea").take()

    async def call_through_colleague(self) -> None:
        await self.context.grain(Clerk, "bob").call()

    @reentrant
    async def call_concurrently(self) -> None:
        await asyncio.gather(self.stock.take(), self.stock.read())

    async def call_one_way(self) -> None:
        await self.stock.take_one_way()

    async def publish(self) -> None:
        await self.context.cluster.publisher().publish("orders", "tea")

    async def produce(self) -> None:
        await self.producer.produce("tea")

    async def produce_without_waiting(self) -> None:
        self.producer.produce("tea")

    async def read_and_call_with_key(self) -> None:
        if await self.stock.read():
            await self.context.grain(Stock, "tea", idempotency_key=self.context.idempotency_key).take()

    async def call_one_way_with_key(self) -> None:
        await self.context.grain(Stock, "tea", idempotency_key=self.context.idempotency_key).take_one_way()

    async def publish_with_key(self) -> None:
        await self.context.cluster.publisher().publish("orders", "tea", idempotency_key=self.context.idempotency_key)

    async def call_idempotent(self) -> None:
        await self.stock.keep_nine()
        await self.stock.keep_nine_one_way()

    @idempotent
    async def call_if_full(self) -> None:
        if await self.stock.read() == 10:
            await self.call()

    @idempotent
    async def publish_if_full(self) -> None:
        if await self.stock.read() == 10:
            await self.publish()

    async def call_after_reply(self) -> None:
        async def later():
            await asyncio.sleep(1)
            await self.call()

        self.task = asyncio.create_task(later())

    async def store_job(self) -> None:
        await self.outbox.call(self.call)

    async def set_reminder(self) -> None:
        await self.reminders.set("call", self.call, after=1)

    @reentrant
    async def start_run(self) -> None:
        await self.order.options(key=self.context.idempotency_key)()

    async def start_run_without_key(self) -> None:
        await self.order.start()

    @workflow
    async def order(self) -> None:
        await workflow.step("announce", self._announce)
        await self.context.grain(Clerk, "bob", idempotency_key="from a run").call()

    async def _announce(self) -> None:
        await self.context.cluster.publisher().publish("arrivals", "an order")

    async def pay_slowly(self) -> None:
        await self.read_and_call_with_key()
        await asyncio.sleep(5)

    async def key(self) -> str | None:
        return self.context.idempotency_key

    @reentrant
    async def key_after_wait(self) -> str | None:
        await asyncio.sleep(1)
        return self.context.idempotency_key


class Shop(Grain, transactional=True):
    visits = State(int, default=0)

    @reentrant
    async def sell(self) -> None:
        await self.sell_from(self.context.grain(Stock, "tea"))

    @reentrant
    async def sell_with_key(self) -> None:
        shop = self.context.grain(Shop, self.context.identity, idempotency_key=self.context.idempotency_key)
        await shop.sell_from(self.context.grain(Stock, "tea"))

    @reentrant
    async def sell_if_full(self) -> None:
        await self._sell_if_full(self.context.grain(Stock, "tea"))

    @reentrant
    async def visit_and_sell(self) -> None:
        await self._visit(self.context.grain(Stock, "tea"))
        await self.sell_with_key()

    @takes_first
    @transaction
    async def sell_in_decorator(self) -> None:
        self.visits.value += 1

    @transaction(across=True)
    async def sell_from(self, stock: Stock) -> None:
        await stock.take()

    @idempotent
    @transaction(across=True)
    async def _sell_if_full(self, stock: Stock) -> None:
        if await stock.read() == 10:
            await stock.take()

    @transaction(across=True)
    async def _visit(self, stock: Stock) -> None:
        self.visits.value += bool(await stock.read())


def simulate(scenario):
    kinds = [Stock, Clerk, Shop]
    stage = Stage(kinds=lambda _: kinds, config=ClusterConfig(), extensions=lambda _: [Reminders(), Topics()])
    with quiet():
        Simulation(stage).run(scenario)


@pytest.fixture(params=["a", "abc"])
def run(request):
    def run(work):
        async def scenario(sim):
            client = await start_with_client(sim, request.param)
            stock = client.cluster.grain(Stock, "tea")

            async def left():
                await asyncio.sleep(5)
                return await stock.read()

            def call(cls, method, key):
                if method == "on_receive":
                    return client.cluster.request("ann", "clerk", "take", idempotency_key=key)
                return getattr(client.cluster.grain(cls, "ann", idempotency_key=key), method)()

            await client.process.run(stock.subscribe())
            await client.process.run(work(call, left))

        simulate(scenario)

    return run


@pytest.mark.parametrize(
    ("cls", "method"),
    [
        (Clerk, "call"),
        (Clerk, "call_through_cluster"),
        (Clerk, "call_through_colleague"),
        (Clerk, "call_concurrently"),
        (Clerk, "call_one_way"),
        (Clerk, "publish"),
        (Clerk, "produce"),
        (Clerk, "produce_without_waiting"),
        (Clerk, "on_receive"),
        (Shop, "sell"),
    ],
)
def test_a_change_that_a_retry_would_repeat_is_refused_only_with_a_key(run, cls, method):
    async def work(call, left):
        with pytest.raises(GrainError, match=rf"{cls.__name__.lower()}/ann\.{method} .*{ADVICE}"):
            await call(cls, method, "order-1")
        assert await left() == 10

        await call(cls, method, None)
        assert await left() == 9

    run(work)


@pytest.mark.parametrize(
    ("cls", "method"),
    [
        (Clerk, "read_and_call_with_key"),
        (Clerk, "call_one_way_with_key"),
        (Clerk, "publish_with_key"),
        (Clerk, "call_idempotent"),
        (Clerk, "call_if_full"),
        (Clerk, "publish_if_full"),
        (Clerk, "call_after_reply"),
        (Clerk, "store_job"),
        (Clerk, "set_reminder"),
        (Clerk, "start_run"),
        (Shop, "sell_with_key"),
        (Shop, "sell_if_full"),
        (Shop, "visit_and_sell"),
        (Shop, "sell_in_decorator"),
    ],
)
def test_other_changes_work_with_a_key(run, cls, method):
    async def work(call, left):
        await call(cls, method, "order-1")

        assert await left() == 9

    run(work)


def test_a_call_with_the_derived_key_is_applied_once_despite_a_crash():
    async def scenario(sim):
        client = await start_with_client(sim, "abc")
        stock = client.cluster.grain(Stock, "tea", timeout=60)
        clerk = client.cluster.grain(Clerk, "ann", timeout=60, idempotency_key="order-1")
        host = await client.process.run(client.cluster.get("ann", "clerk"))

        async def crash():
            await sim.sleep(2)
            next(member for member in sim.members if member.cluster.system.address == host.address).crash()

        started_at = sim.now
        await asyncio.gather(client.process.run(clerk.pay_slowly()), crash())

        assert sim.now - started_at > 7  # it has run twice
        assert await client.process.run(stock.read()) == 9

    simulate(scenario)


async def test_the_gateways_key_has_the_rule_and_derives_one_key_per_user():
    async with Cluster("shop", kinds=[Stock, Clerk], extensions=[Topics()]) as cluster:
        app = gateway(cluster, kinds=[Clerk], caller=lambda request: request.headers["user"])
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http:

            async def post(user, method):
                headers = {"user": user, "Idempotency-Key": "order-1"}
                return (await http.post(f"/clerk/ann/{method}", json={}, headers=headers)).status_code

            assert await post("ada", "call") == 500
            assert [await post(user, "read_and_call_with_key") for user in ("ada", "ben", "ada")] == [200] * 3

        assert await cluster.grain(Stock, "tea").read() == 8


def test_the_derived_key_belongs_to_one_call():
    async def main():
        async with Cluster("shop", kinds=[Stock, Clerk]) as cluster:

            def clerk(identity, key):
                return cluster.grain(Clerk, identity, idempotency_key=key)

            calls = [
                clerk("ann", None).key(),
                clerk("ann", "1").key(),
                clerk("b/ob", "1").key(),
                clerk("ann", "1").key_after_wait(),
                clerk("ann", "2").key_after_wait(),
                clerk("ann", "1" * 200).key(),
            ]
            return await asyncio.gather(*calls)

    assert virtual_clock.run(main()) == [
        None,
        "clerk/ann/key:1",
        "clerk/b%2Fob/key:1",
        "clerk/ann/key_after_wait:1",
        "clerk/ann/key_after_wait:2",
        "443923d7cf290b6e1f208b54ef7c5c5f130e501130439cf97b37700ca8c40215",
    ]


def test_a_run_needs_a_key_only_in_a_keyed_call(run):
    async def work(call, left):
        with pytest.raises(GrainError, match=r"without a key.*options\(key=self\.context\.idempotency_key\)"):
            await call(Clerk, "start_run_without_key", "order-1")
        assert await left() == 10

        await call(Clerk, "start_run_without_key", None)
        assert await left() == 9

    run(work)
