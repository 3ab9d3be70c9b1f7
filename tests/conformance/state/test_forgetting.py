"""Deleting grains with `forget`, on each database."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta

import asyncpg
import pytest
from redis.asyncio import Redis

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    NonRetryableError,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StateList,
    StateMap,
    transaction,
)
from dbgrains.core.grains.context import ForgetGrain
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.accounts import on_redis
from tests.support.old_steps import fail_after_a_step
from tests.support.redis_deployments import ClusterServers
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LATER = timedelta(days=30)

Known = tuple[str, int, int, list[str], int]
"""The address, the numbers of orders and notes, the reminders, and their number with the calls of the outbox."""


class Customer(Grain, transactional=False):
    email = State(str, default="")
    orders = StateMap(str, int)
    notes = StateList(str, maxlen=10)

    async def register(self, email: str) -> Known:
        """Save something of each sort; returns what was there before."""
        before = await self.known()
        async with transaction(self):
            await self.email.save(email)
            await self.orders.put("tea", 3)
            await self.notes.append("likes tea")
        await self.reminders.set("greet", self.greet, every=LATER)
        await self.outbox.call_later(LATER, self.greet)
        return before

    async def known(self) -> Known:
        reminders = [one.name for one in await self.reminders.list()]
        calls = await self.context.system.cluster.reminders.store.count(f"customer/{self.context.identity}")
        return self.email.value, await self.orders.count(), len(self.notes), reminders, calls

    async def greet(self) -> None:
        """Do nothing."""

    async def sleep(self) -> None:
        self.context.deactivate()

    async def delete_account(self) -> str:
        await self.forget()
        return f"{self.email.value} is deleted"

    async def work_and_delete(self, friend: Friend, job: str) -> None:
        await friend.hear(job)
        await self.forget()

    async def fulfil(self, friend: Friend) -> None:
        await friend.hear("charged")
        try:
            await fail_after_a_step(self)
        finally:
            await friend.hear("not sent")

    async def delete_and_save(self) -> None:
        await self.forget()
        await self.notes.append("gone")

    async def delete_and_tell(self, friend: Friend, *, fails: bool = False) -> None:
        async with transaction(self):
            await self.email.save("nobody@example.org")
            await self.outbox.call(friend.hear, self.context.identity)
            await self.forget()
            if fails:
                raise ValueError("changed its mind")


class Friend(Grain, transactional=False):
    heard = State(list[str], default=[])

    async def hear(self, name: str) -> None:
        await self.heard.save([*self.heard.value, name])

    async def has_heard(self) -> list[str]:
        return self.heard.value


class Parcel(Grain, transactional=False):
    number = State(str, default="")

    async def track(self, way: str, delay: timedelta = timedelta(0)) -> str:
        return await self.outbox.options(key="poll").call_later(delay, self.poll, way)

    async def poll(self, way: str) -> None:
        friend = self.context.grain(Friend, "bob")
        if way == "again":
            await friend.hear(way)
            return
        if way != "fails" or not await friend.has_heard():
            await self.track("again", timedelta(0) if way == "due" else LATER)
        await friend.hear(way)
        if way == "fails":
            if len(await friend.has_heard()) == 1:
                raise ConnectionError
        elif way in ("plain", "due"):
            await self.forget()
        else:
            async with transaction(self):
                if way == "acknowledged":
                    await self.reminders.acknowledge()
                await self.forget()
                if way == "rolled back":
                    raise NonRetryableError("not delivered after all")

    async def delete(self) -> None:
        await self.forget()

    async def successors(self) -> list[bool]:
        """For each stored job, whether it has a successor."""
        entries = await self.context.system.cluster.reminders.store.of_grain("parcel/17")
        return [entry.read()[0].successor is not None for entry in entries]


KINDS = (Customer, Friend, Parcel)

NEW = ("", 0, 0, [], 0)

KNOWN = ("ada@example.org", 1, 1, ["greet"], 2)


class ForgettingSuite:
    """The tests. The fixture `cluster` has a caller that is not a grain."""

    async def test_deleted_grain_starts_empty(self, cluster: Cluster) -> None:
        ada, eve = cluster.grain(Customer, "ada"), cluster.grain(Customer, "eve")
        for customer in (ada, eve):
            await customer.register("ada@example.org")

        assert await ada.delete_account() == "ada@example.org is deleted"

        assert await ada.known() == NEW
        assert await ada.register("ada@example.org") == NEW
        assert await ada.known() == await eve.known() == KNOWN

    @pytest.mark.parametrize("way", ["plain", "transaction", "acknowledged", "fails", "due"])
    async def test_deletes_only_a_later_successor(self, cluster: Cluster, way: str) -> None:
        parcel, friend = cluster.grain(Parcel, "17"), cluster.grain(Friend, "bob")
        await parcel.track(way)
        await until(friend.has_heard)
        if way == "fails":
            await parcel.delete()

        async def has_no_jobs() -> bool:
            return not await parcel.successors()

        await until(has_no_jobs)

        assert await friend.has_heard() == {"fails": ["fails", "fails"], "due": ["due", "again"]}.get(way, [way])

    async def test_rollback_keeps_the_successor(self, cluster: Cluster) -> None:
        job = await cluster.grain(Parcel, "17").track("rolled back")

        async def has_failed() -> bool:
            return await cluster.outbox.status(job) == "failed"

        await until(has_failed)

        assert await cluster.grain(Parcel, "17").successors() == [True]

    async def test_deletion_does_not_load_inactive_grain(self, cluster: Cluster) -> None:
        ada = cluster.grain(Customer, "ada")
        await ada.register("ada@example.org")
        await ada.sleep()

        await cluster.request("ada", "customer", ForgetGrain("customer", "ada"))

        assert await ada.known() == NEW

    async def test_nothing_is_saved_after_forget(self, cluster: Cluster) -> None:
        ada = cluster.grain(Customer, "ada")
        await ada.register("ada@example.org")

        with pytest.raises(GrainError, match=r"the grain was deleted\. Nothing was written"):
            await ada.delete_and_save()

        assert await ada.known() == NEW

    async def test_forget_and_outbox_calls_are_atomic(self, cluster: Cluster) -> None:
        ada, friend = cluster.grain(Customer, "ada"), cluster.grain(Friend, "bob")
        await ada.register("ada@example.org")

        with pytest.raises(GrainError, match="changed its mind"):
            await ada.delete_and_tell(friend, fails=True)
        kept = await ada.known()
        await ada.delete_and_tell(friend)

        async def is_told_and_gone() -> bool:  # the call leaves her outbox once it has run
            return await friend.has_heard() == ["ada"] and await ada.known() == NEW

        await until(is_told_and_gone, 30)
        assert kept == KNOWN

    async def test_due_outbox_calls_survive_forget(self, cluster: Cluster) -> None:
        ada, friend = cluster.grain(Customer, "ada"), cluster.grain(Friend, "bob")
        jobs = {f"job {number}" for number in range(100)}  # more than can be in flight at a time

        await asyncio.gather(*(cluster.outbox.call(ada.work_and_delete, friend, job) for job in jobs))

        async def has_heard_all() -> bool:
            return set(await friend.has_heard()) == jobs

        await until(has_heard_all, 60)

    async def test_due_call_is_deleted_with_its_journal(self, cluster: Cluster) -> None:
        ada, friend = cluster.grain(Customer, "ada"), cluster.grain(Friend, "bob")

        async def has_failed_once() -> bool:
            return "not sent" in await friend.has_heard()

        await cluster.outbox.call(ada.fulfil, friend)
        await until(has_failed_once, 30)

        await ada.delete_account()

        assert await ada.known() == NEW
        assert (await friend.has_heard()).count("charged") == 1


class TestMemory(ForgettingSuite):
    @pytest.fixture
    async def cluster(self) -> AsyncIterator[Cluster]:
        async with Cluster("customers", kinds=KINDS) as cluster:
            yield cluster


class TestShards(ForgettingSuite):
    @pytest.fixture
    async def cluster(self, valkey: RedisServer) -> AsyncIterator[Cluster]:
        async with on_redis(valkey.url, 5, KINDS) as cluster:
            yield cluster


@pytest.mark.thorough  # `TestShards` holds the same
class TestRedisCluster(ForgettingSuite):
    @pytest.fixture
    async def cluster(self, cluster_servers: ClusterServers) -> AsyncIterator[Cluster]:
        async with on_redis(cluster_servers.url, 5, KINDS) as cluster:
            yield cluster


class TestPostgres(ForgettingSuite):
    @pytest.fixture
    async def cluster(self, postgres: PostgresServer) -> AsyncIterator[Cluster]:
        states = PostgresStateStore(postgres.dsn)
        name, extensions = f"customers-{uuid.uuid4().hex[:12]}", [states, Reminders(states.reminder_store())]
        async with Cluster(name, lookup=SingleNodeIdentityLookup(), kinds=KINDS, extensions=extensions) as cluster:
            yield cluster


async def test_forget_leaves_no_redis_key(valkey: RedisServer):
    async with on_redis(valkey.url, 2, KINDS) as cluster, Redis.from_url(valkey.url) as client:
        ada = cluster.grain(Customer, "ada-lovelace")
        await ada.register("ada@example.org")
        keys = [key async for key in client.scan_iter(f"{{dg:{cluster.name}:*")]
        named = [key for key in keys if b"lovelace" in key]

        await ada.delete_account()

        assert len(named) == 7, named
        async with asyncio.timeout(10):
            while [key for key in named if await client.exists(key)]:  # her record goes with the activation
                await asyncio.sleep(0.01)
        dumps = [await client.dump(key) async for key in client.scan_iter(f"{{dg:{cluster.name}:*")]
        assert not any(b"lovelace" in dump for dump in dumps if dump)


async def test_deletes_reminders_in_other_database(postgres: PostgresServer, valkey: RedisServer):
    name = f"customers-{uuid.uuid4().hex[:12]}"
    async with Cluster(name, kinds=KINDS, extensions=[PostgresStateStore(postgres.dsn)]) as cluster:
        ada = cluster.grain(Customer, "ada")
        await ada.register("ada@example.org")

        await ada.delete_account()

        assert await ada.known() == NEW
        connection = await asyncpg.connect(postgres.dsn)
        left = await connection.fetch("SELECT version FROM dbgrains_grains WHERE cluster = $1", name)
        await connection.close()
        assert [row["version"] for row in left] == [0]


async def test_forget_needs_no_second_connection(
    postgres: PostgresServer,
    monkeypatch,
):
    class Account(Grain, transactional=False):
        balance = State(int, default=0)

        async def pay(self, other: str) -> None:
            await self.outbox.call(self.context.grain(Account, other).credit)

        @transaction
        async def credit(self) -> None:
            await self.balance.save(1)

        async def has(self) -> int:
            return self.balance.value

        async def close(self) -> None:
            async with transaction(self) as step:
                await step.connection()
                await self.forget()

    async def is_lost(*_: object) -> None:
        """Write nothing, as when the member of the queue is killed."""

    states = PostgresStateStore(postgres.dsn, connections=1)
    name, extensions = f"accounts-{uuid.uuid4().hex[:12]}", [states, Reminders(states.reminder_store())]
    async with Cluster(name, lookup=SingleNodeIdentityLookup(), kinds=[Account], extensions=extensions) as cluster:
        monkeypatch.setattr(cluster.reminders.store, "change", is_lost)
        await cluster.grain(Account, "ada").pay("bob")
        await until(cluster.grain(Account, "bob").has, 30)

        await cluster.grain(Account, "bob").close()

        assert await cluster.reminders.store.count("account/ada") == 0
