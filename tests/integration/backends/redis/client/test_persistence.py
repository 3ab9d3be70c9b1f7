"""A Redis with neither an append-only file nor a replica gets a cluster's first data only if its URL accepts that."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import timedelta

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Context,
    Grain,
    GrainError,
    State,
    StorageConfigError,
    Topics,
    TopicsConfig,
    workflow,
)
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.support.waiting import until

REFUSAL = r"neither an append-only file nor a replica.*--appendonly yes.*allow_data_loss=true"


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value


class Greeter(Grain):
    async def greet(self) -> str:
        return "hello"

    async def greet_tomorrow(self) -> None:
        await self.reminders.set("greeting", self.greet, after=timedelta(days=1))

    async def on_receive(self, message: str) -> None: ...


class Shipping(Grain):
    @workflow
    async def ship(self) -> None: ...


class Regular(Greeter, transactional=True):
    visits = State(int, default=0)

    async def greet(self) -> str:
        self.visits.value += 1
        return "hello again"


@pytest.fixture
async def stock() -> AsyncIterator[RedisServer]:
    async with EmbeddedRedis(skip_quarantine=True, options={"appendonly": "no"}) as server:
        yield server


def accepted(server: RedisServer) -> str:
    return f"{server.url}?allow_data_loss=true"


async def deposit(url: str, name: str = "shop", **options) -> int:
    async with Cluster(name, kinds=[Account], redis=url, **options) as cluster:
        return await cluster.grain(Account, "ada", timeout=30).add(50)


async def set_reminder(cluster: Cluster) -> None:
    await cluster.grain(Greeter, "ada").greet_tomorrow()


async def store_job(cluster: Cluster) -> None:
    await cluster.outbox.call_later(timedelta(days=1), cluster.grain(Greeter, "ada").greet)


async def subscribe_grain(cluster: Cluster) -> None:
    await cluster.subscribe("news", cluster.grain(Greeter, "ada"), guarantee="at_most_once")


@pytest.mark.parametrize(("kind", "keep"), [(Account, {}), (Shipping, {}), (Greeter, {"orders": 60})])
async def test_a_member_that_declares_data_does_not_start(stock, kind, keep):
    for _ in range(2):  # what the first attempt has written does not count as data
        with pytest.raises(StorageConfigError, match=REFUSAL):
            async with Cluster("shop", kinds=[kind], redis=stock.url, extensions=[Topics(keep=keep)]):
                pass


async def test_the_url_accepts_the_loss(stock):
    assert await deposit(accepted(stock)) == 50


@pytest.mark.parametrize("value", ["false", "perhaps"])
async def test_only_a_true_option_accepts_the_loss(stock, value):
    with pytest.raises(ConfigError, match="allow_data_loss"):
        await deposit(f"{stock.url}?allow_data_loss={value}")


async def test_an_append_only_file_suffices():
    async with EmbeddedRedis(skip_quarantine=True, options={"appendonly": "yes"}) as server:
        assert await deposit(server.url) == 50


async def test_a_replica_suffices(stock):
    async with EmbeddedRedis(options={"replicaof": f"127.0.0.1 {stock.port}"}):
        await until(lambda: "connected_slaves:1" in stock.reply_to("INFO", "replication"), 30)

        async with Cluster("shop", kinds=[Account], redis=stock.url) as cluster:
            assert len(cluster.members) == 1


async def test_only_the_own_data_lets_a_member_start(stock):
    await deposit(accepted(stock))

    assert await deposit(stock.url) == 100
    with pytest.raises(StorageConfigError, match=REFUSAL):
        await deposit(stock.url, "other")


async def test_a_redis_that_only_coordinates_needs_nothing(stock, postgres_url):
    assert await deposit(stock.url, postgres=postgres_url, extensions=[Topics(keep={"orders": 60})]) == 50


async def test_grains_without_data_and_subscribed_functions_need_nothing(stock):
    received: list[str] = []

    async def receive(context: Context) -> None:
        received.append(context.message)

    async with Cluster("shop", kinds=[Greeter], redis=stock.url) as cluster:
        await cluster.subscribe("news", receive)
        await cluster.publisher().publish("news", await cluster.grain(Greeter, "ada").greet())

        await until(lambda: received == ["hello"])


async def test_a_dead_letter_does_not_let_a_member_store_state(stock):
    async def refuse(context: Context) -> None:
        raise ValueError(context.message)

    topics = Topics(config=TopicsConfig(deliveries_max=1))
    async with Cluster("shop", kinds=[Greeter], redis=stock.url, extensions=[topics]) as cluster:
        await cluster.subscribe("news", refuse, guarantee="at_least_once")
        await cluster.publisher().publish("news", "hello")
        async with aclosing(cluster.messages("dead-letters", start="first")) as letters:
            await anext(letters)

    with pytest.raises(StorageConfigError, match=REFUSAL):
        await deposit(stock.url)


async def test_a_keyed_call_of_a_grain_without_data_needs_nothing_and_permits_nothing(stock):
    async with Cluster("shop", kinds=[Greeter], redis=stock.url) as cluster:
        assert await cluster.grain(Greeter, "ada", idempotency_key="first").greet() == "hello"

    with pytest.raises(StorageConfigError, match=REFUSAL):
        await deposit(stock.url)


@pytest.mark.parametrize("store", [set_reminder, store_job, subscribe_grain])
async def test_undeclared_data_is_refused_until_redis_persists_it(stock, store):
    async with Cluster("shop", kinds=[Greeter], redis=stock.url) as cluster:
        with pytest.raises((ConfigError, GrainError), match=REFUSAL):
            await store(cluster)

        stock.reply_to("CONFIG", "SET", "appendonly", "yes")
        await store(cluster)


@pytest.mark.parametrize("store", [set_reminder, store_job, subscribe_grain])
async def test_any_stored_data_lets_a_member_start(stock, store):
    async with Cluster("shop", kinds=[Greeter], redis=accepted(stock)) as cluster:
        await store(cluster)

    assert await deposit(stock.url) == 50


async def test_the_state_of_a_factory_s_class_is_refused_at_its_first_write(stock):
    async with Cluster("shop", kinds=[Greeter.kind(lambda _: Regular())], redis=stock.url) as cluster:
        with pytest.raises(GrainError, match=REFUSAL):
            await cluster.grain(Greeter, "ada").greet()
