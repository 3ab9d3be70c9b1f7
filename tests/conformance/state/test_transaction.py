"""`transaction` on each store: memory, Redis, Redis Cluster and PostgreSQL."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StateList,
    StateMap,
    reentrant,
    transaction,
)
from tests.conformance.support.accounts import on_redis

View = tuple[int, list[str], list[str], list[tuple[str, int]], int]


class Account(Grain, transactional=False):
    balance = State(int, default=100)
    tags = State(list[str], default=[])
    journal = StateList(str, maxlen=2)
    holds = StateMap(str, int)
    pages = StateMap(int, int)

    @transaction
    async def pay(self, to: Account, amount: int) -> View:
        for part in (amount, 2):
            self.balance.value -= part
            self.tags.value.append(f"paid {part}")
            await self.journal.append(f"-{part}")
            await self.holds.put(f"hold {part}", part)
            await self.outbox.call(to.credit, part)
        await self.reminders.set("audit", self.audit, after=timedelta(days=1))
        if self.balance.value < 0:
            raise GrainError("not enough")
        return await self.view()

    @transaction
    async def credit(self, amount: int) -> None:
        self.balance.value += amount

    @reentrant
    @transaction
    async def credit_slowly(self) -> None:
        balance = self.balance.value
        await self.holds.count()
        self.balance.value = balance + 1

    @transaction
    async def edit_pages(self, put: list[int], remove: list[int]) -> tuple[list[int], list[int], list[int], int, int]:
        await self.pages.put_many(dict.fromkeys(put, 0))
        await self.pages.remove(*remove)
        return (
            [key async for key, _ in self.pages.items()],
            [key async for key, _ in self.pages.items(backwards=True)],
            [key async for key, _ in self.pages.items(100, 700)],
            await self.pages.count(),
            await self.pages.count(100, 700),
        )

    @transaction
    async def book(self, table: str, amount: int) -> None:
        self.balance.value -= amount
        async with transaction(self) as nested:
            await (await nested.connection()).execute(f"INSERT INTO {table} VALUES ($1)", amount)
        await self.holds.put("last", amount)
        if self.balance.value < 0 or await self.holds.count() != 1:
            raise GrainError("not enough")

    async def view(self) -> View:
        holds = [entry async for entry in self.holds.items()]
        return self.balance.value, self.tags.value, list(self.journal), holds, await self.holds.count()

    async def reminder_names(self) -> list[str]:
        return [one.name for one in await self.reminders.list()]

    async def audit(self) -> None:
        """Do nothing."""

    async def deactivate(self) -> None:
        self.context.deactivate()


async def until_balance(account: Account, balance: int) -> None:
    async with asyncio.timeout(30):
        while (await account.view())[0] != balance:
            await asyncio.sleep(0.02)


class TransactionSuite:
    async def test_reads_own_writes_and_commits_without_save(self, cluster):
        ada, bob = cluster.grain(Account, "ada"), cluster.grain(Account, "bob")

        inside = await ada.pay(bob, 30)
        await ada.deactivate()

        assert inside == (68, ["paid 30", "paid 2"], ["-30", "-2"], [("hold 2", 2), ("hold 30", 30)], 2)
        assert await ada.view() == inside
        assert await ada.reminder_names() == ["audit"]
        await until_balance(bob, 132)

    async def test_failed_transaction_changes_nothing(self, cluster):
        ada, bob = cluster.grain(Account, "ada"), cluster.grain(Account, "bob")

        with pytest.raises(GrainError, match="not enough"):
            await ada.pay(bob, 99)

        assert await ada.view() == (100, [], [], [], 0)
        assert await ada.reminder_names() == []
        await ada.pay(bob, 1)
        await until_balance(bob, 103)
        await ada.deactivate()
        assert (await ada.view())[:2] == (97, ["paid 1", "paid 2"])

    async def test_concurrent_transactions_lose_no_update(self, cluster):
        ada = cluster.grain(Account, "ada")

        await asyncio.gather(*(ada.credit_slowly() for _ in range(20)))
        await ada.deactivate()

        assert (await ada.view())[0] == 120

    async def test_scans_merge_uncommitted_entries(self, cluster):
        ada, stored = cluster.grain(Account, "ada"), range(0, 1000, 2)
        await ada.edit_pages(list(stored), [])
        put, remove = [-1, 0, 397, 399, 601, 2000], [*range(400, 600), 398, 998, 5000]

        found = await ada.edit_pages(put, remove)

        keys = sorted({*stored, *put} - {*remove})
        middle = [key for key in keys if 100 <= key < 700]
        assert found == (keys, keys[::-1], middle, len(keys), len(middle))
        assert await ada.edit_pages([], []) == found


class TestMemory(TransactionSuite):
    @pytest.fixture
    async def cluster(self) -> AsyncIterator[Cluster]:
        async with Cluster("bank", kinds=[Account]) as cluster:
            yield cluster


class TestRedis(TransactionSuite):
    @pytest.fixture
    async def cluster(self, valkey) -> AsyncIterator[Cluster]:
        async with on_redis(valkey.url, 2, [Account]) as cluster:
            yield cluster


@pytest.mark.thorough
class TestRedisCluster(TransactionSuite):
    @pytest.fixture
    async def cluster(self, cluster_servers) -> AsyncIterator[Cluster]:
        async with on_redis(cluster_servers.url, 5, [Account]) as cluster:
            yield cluster


class TestPostgres(TransactionSuite):
    @pytest.fixture
    async def cluster(self, postgres) -> AsyncIterator[Cluster]:
        states = PostgresStateStore(postgres.dsn)
        name, extensions = f"bank-{uuid.uuid4().hex[:12]}", [states, Reminders(states.reminder_store())]
        async with Cluster(name, lookup=SingleNodeIdentityLookup(), kinds=[Account], extensions=extensions) as cluster:
            yield cluster

    async def test_sql_commits_and_rolls_back_with_state(self, cluster, postgres):
        ada, database = cluster.grain(Account, "ada"), await asyncpg.connect(postgres.dsn)
        await database.execute("CREATE TABLE bookings (amount integer)")

        await ada.book("bookings", 60)
        with pytest.raises(GrainError, match="not enough"):
            await ada.book("bookings", 50)
        await ada.book("bookings", 10)

        rows = await database.fetch("SELECT amount FROM bookings ORDER BY amount")
        await database.close()
        await ada.deactivate()
        assert [row["amount"] for row in rows] == [10, 60]
        assert await ada.view() == (30, [], [], [("last", 10)], 1)
