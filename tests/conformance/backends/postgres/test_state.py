"""The state store suite on PostgreSQL, and state that commits with an application's own tables."""

import asyncio
import itertools
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    Outcome,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StateError,
    StateList,
    StateMap,
    StorageConfigError,
    StorageUnavailableError,
    transaction,
)
from dbgrains.backends.postgres import pool as postgres_pool
from dbgrains.backends.postgres.reminders import PostgresReminderStore
from dbgrains.backends.postgres.state import PostgresTransaction
from dbgrains.interfaces.state_store import FencedContext, ReminderWrite, StateStore, Write
from dbgrains.jobs.queue.store import PAGE_MAX, Place
from dbgrains.model.identity import ClusterIdentity, key_form, shard_of
from dbgrains.testing.conformance.reminder_store import MakeStore, ReminderStoreSuite
from dbgrains.testing.conformance.state_index import IndexedStoreSuite
from dbgrains.testing.conformance.state_store import StateStoreSuite
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.conformance.support.activation import IDENTITY, Activation

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")


class TestPostgres(StateStoreSuite, IndexedStoreSuite):
    """Each activation has connections of its own."""

    ends_pages_by_bytes = True

    @pytest.fixture
    async def activate(self, server: PostgresServer) -> AsyncIterator[Any]:
        tokens, cluster, stores = itertools.count(1), f"c{uuid.uuid4().hex[:12]}", []

        async def next_activation(identity: ClusterIdentity = IDENTITY) -> tuple[FencedContext, StateStore]:
            store = PostgresStateStore(server.dsn, connections=2)
            store.attach(SimpleNamespace(name=cluster))  # type: ignore[arg-type]
            stores.append(store)
            return Activation(next(tokens), cluster_identity=identity), store

        yield next_activation
        for store in stores:
            await store.detach()


class OnNewStates(PostgresReminderStore):
    """Has states of its own each time it starts."""

    def __init__(self, dsn: str) -> None:
        super().__init__(PostgresStateStore(dsn))
        self._dsn = dsn

    async def start(self, cluster: str) -> None:
        self.states = PostgresStateStore(self._dsn, connections=2)
        self.states.attach(SimpleNamespace(name=cluster))  # type: ignore[arg-type]
        await super().start(cluster)

    async def stop(self) -> None:
        await self.states.detach()


class TestPostgresReminders(ReminderStoreSuite):
    @pytest.fixture
    def make_store(self, server: PostgresServer) -> MakeStore:
        return lambda: OnNewStates(server.dsn)


class Hall(Grain, transactional=False):
    sold = State(int, default=0)
    note = State(str, default="")
    seats = StateMap(str, str)
    sales = StateList(str, maxlen=10)

    async def book(self, seat: str, name: str, *, fails: bool = False) -> int:
        async with transaction(self) as step:
            connection = await step.connection()
            await connection.execute("INSERT INTO outbox VALUES ($1)", f"{seat} {name}")
            await self.seats.put(seat, name)
            await self.sold.save(self.sold.value + 1)
            if fails:
                raise ValueError("changed its mind")
        return self.sold.value

    async def book_and_note(self, seat: str, name: str) -> list[str]:
        """Book, and save something else whatever became of that."""
        outcomes = []
        try:
            await self.book(seat, name)
        except StorageUnavailableError as error:
            outcomes.append(type(error).__name__)
        async with transaction(self):
            self.note.value = name
        return [*outcomes, "noted"]

    async def book_two(self, first: str, second: str) -> None:
        """Book one seat, and then another one, with a count that it reads before it takes the connection."""
        with suppress(StorageUnavailableError):
            await self.book(first, "Ada")
        async with transaction(self) as step:
            sold = self.sold.value + 1
            await step.connection()
            await self.seats.put(second, "Bob")
            await self.sold.save(sold)

    async def sell_in_two_ways(self) -> None:
        """Make equal changes of the states: with a row of the application, and without."""
        with suppress(StorageUnavailableError):
            async with transaction(self) as step:
                await (await step.connection()).execute("INSERT INTO outbox VALUES ('by post')")
                await self.sales.append("A1")
        with pytest.raises(StateError, match="only to add them a second time"):
            await self.sales.append("A1")
        await self.sales.append("A1")

    async def count_sales(self) -> int:
        return len(self.sales)

    async def count(self) -> tuple[int, int]:
        return self.sold.value, await self.seats.count()

    async def be_overtaken(self) -> None:
        """Let a newer activation open the state, as on another member."""
        store: Any = self.context.system.cluster.states
        await store.open(Activation(self.context.token + 1, cluster_identity=self.context.cluster_identity))

    async def sleep(self) -> None:
        self.context.deactivate()


def cluster_on(dsn: str) -> Cluster:
    return Cluster(
        name="shop",
        lookup=SingleNodeIdentityLookup(),
        kinds=[Hall, Till],
        extensions=[PostgresStateStore(dsn, timeout_s=2)],
    )


@pytest.fixture
async def outbox(server: PostgresServer) -> AsyncIterator[Any]:
    """Reads the application's own table."""

    async def run(query: str) -> list[Any]:
        connection = await asyncpg.connect(server.dsn)
        try:
            return [row[0] for row in await connection.fetch(query)]
        finally:
            await connection.close()

    await run("CREATE TABLE outbox (event text)")
    yield lambda: run("SELECT event FROM outbox")
    await run("DROP TABLE outbox")


async def test_application_tables_commit_with_state(server: PostgresServer, outbox: Any):
    async with cluster_on(server.dsn) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex)
        assert await hall.book("A1", "Ada") == 1
        with pytest.raises(GrainError, match="changed its mind"):
            await hall.book("A2", "Bob", fails=True)
        await hall.sleep()

        assert await hall.count() == (1, 1)
        assert await outbox() == ["A1 Ada"]


async def test_fenced_activation_writes_to_no_table(server: PostgresServer, outbox: Any):
    async with cluster_on(server.dsn) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex)
        await hall.book("A1", "Ada")
        await hall.be_overtaken()

        with pytest.raises(GrainError, match="is no longer valid"):
            await hall.book("A2", "Ada")

        assert await outbox() == ["A1 Ada"]


@pytest.fixture
def lose_commit(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Drop the reply to the next commit."""
    commit = asyncpg.transaction.Transaction.commit

    async def lose_answer(transaction: Any) -> None:
        monkeypatch.undo()
        await commit(transaction)
        raise ConnectionResetError("lost")

    return lambda: monkeypatch.setattr(asyncpg.transaction.Transaction, "commit", lose_answer)


async def test_save_works_after_lost_commit_reply(server: PostgresServer, outbox: Any, lose_commit: Callable[[], None]):
    async with cluster_on(server.dsn) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex)
        await hall.book("A1", "Ada")
        lose_commit()

        assert await hall.book_and_note("A2", "Bob") == ["StorageUnavailableError", "noted"]

        assert await hall.count() == (2, 2)


async def test_uncertain_commit_is_not_partly_undone(
    server: PostgresServer, outbox: Any, lose_commit: Callable[[], None]
):
    async with cluster_on(server.dsn) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex)
        assert await hall.count() == (0, 0)

        lose_commit()
        await hall.book_two("A1", "A2")

        assert await hall.count() == (2, 2)


async def test_save_is_not_taken_for_sql_transaction_retry(
    server: PostgresServer, outbox: Any, lose_commit: Callable[[], None]
):
    async with cluster_on(server.dsn) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex)
        assert await hall.count_sales() == 0
        lose_commit()

        await hall.sell_in_two_ways()

        assert await hall.count_sales() == 2


class Till(Grain, transactional=False):
    cents = State(int, default=0)

    async def pay_in(self, cents: int) -> int:
        await self.cents.save(self.cents.value + cents)
        return self.cents.value


async def test_unacknowledged_save_may_have_run(server: PostgresServer, monkeypatch: pytest.MonkeyPatch):
    fetch = asyncpg.Connection.fetch

    async def lose_answer(connection: Any, query: str, *arguments: Any, **options: Any) -> Any:
        rows = await fetch(connection, query, *arguments, **options)
        if "dbgrains_values" in query:
            raise asyncpg.ConnectionDoesNotExistError("lost")
        return rows

    async with cluster_on(server.dsn) as cluster:
        till = cluster.grain(Till, uuid.uuid4().hex)
        assert await till.pay_in(5) == 5
        with monkeypatch.context() as lost, pytest.raises(GrainError) as error:
            lost.setattr(asyncpg.Connection, "fetch", lose_answer)
            await till.pay_in(10)

        assert (error.value.outcome, error.value.retryable) == (Outcome.MAY_HAVE_RUN, False)
        assert await till.pay_in(0) == 15


@pytest.mark.slow
async def test_grain_survives_server_restart(server: PostgresServer, outbox: Any):
    async with cluster_on(server.dsn) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex)
        await hall.book("A1", "Ada")
        server.stop(crashes=True)
        with pytest.raises(GrainError, match="postgres: "):
            await hall.book("A2", "Bob")
        server.start()

        assert await hall.book("A2", "Bob") == 2


async def test_unusable_server_is_named(server: PostgresServer):
    for dsn, error in [
        (server.dsn.replace("/postgres?", "/other?"), StorageConfigError),
        ("postgresql://postgres@/postgres?host=/nowhere", StorageUnavailableError),
    ]:
        with pytest.raises(error, match="postgres: "):
            await cluster_on(dsn).start_member()


@pytest.mark.slow
def test_non_string_url_is_rejected():
    with pytest.raises(ConfigError, match=r"dsn: got a value of type int; expected a string"):
        PostgresStateStore(5)


async def test_store_serves_one_cluster():
    store = PostgresStateStore("postgresql://localhost/shop")
    Cluster(name="a", lookup=SingleNodeIdentityLookup(), extensions=[store])

    with pytest.raises(ConfigError, match="belongs to cluster 'a' already"):
        Cluster(name="b", lookup=SingleNodeIdentityLookup(), extensions=[store])


class Account(Grain, transactional=False):
    """Pays a fee each second."""

    paid = State(int, default=0)

    async def open(self, *, fails: bool = False) -> list[str]:
        async with transaction(self) as step:
            connection = await step.connection()
            await connection.execute("INSERT INTO outbox VALUES ($1)", "opened")
            await self.reminders.set("fee", self.pay, after=timedelta(0), every=timedelta(seconds=1), times=2)
            if fails:
                raise ValueError("changed its mind")
        return [reminder.name for reminder in await self.reminders.list()]

    async def pay(self, due: datetime) -> None:
        async with transaction(self):
            await self.paid.save(self.paid.value + 1)
            await self.reminders.acknowledge()
        raise GrainError("the receipt could not be printed")  # so the call is not over for the queue

    async def status(self) -> tuple[int, int]:
        return self.paid.value, len(await self.reminders.list())


@pytest.mark.slow
async def test_reminders_commit_with_state(server: PostgresServer, outbox: Any):
    states = PostgresStateStore(server.dsn)
    cluster = Cluster(
        name="bank",
        lookup=SingleNodeIdentityLookup(),
        kinds=[Account],
        extensions=[states, Reminders(states.reminder_store())],
    )
    async with cluster, asyncio.timeout(30):
        account = cluster.grain(Account, uuid.uuid4().hex)
        with pytest.raises(GrainError, match="changed its mind"):
            await account.open(fails=True)
        assert await account.status() == (0, 0)
        assert await outbox() == []

        assert await account.open() == ["fee"]
        while await account.status() != (2, 0):
            await asyncio.sleep(0.05)

        assert await outbox() == ["opened"]


@pytest.mark.gate
async def test_queue_stops_at_uncommitted_reminder(server: PostgresServer):
    states = PostgresStateStore(server.dsn)
    states.attach(SimpleNamespace(name="bank"))  # type: ignore[arg-type]
    reminders = states.reminder_store()
    await reminders.start("bank")
    activation = Activation(1)
    grain = key_form(activation.cluster_identity.kind, activation.cluster_identity.identity)
    version = (await states.open(activation)).version
    transaction = await states.begin(activation)
    await transaction.write(version, Write(reminders={"fee": ReminderWrite(1, 1, "{}")}))

    reading = asyncio.create_task(reminders.due(shard_of(grain, reminders.queues), Place(), PAGE_MAX))
    done, _ = await asyncio.wait({reading}, timeout=0.2)
    await transaction.end(commits=True)

    assert not done
    assert [entry.name for _, entry in (await reading).due] == ["fee"]
    await states.detach()


async def test_reminders_on_unused_state_store_are_rejected(server: PostgresServer):
    store = PostgresStateStore(server.dsn).reminder_store()
    cluster = Cluster(name="bank", lookup=SingleNodeIdentityLookup(), kinds=[Account], extensions=[Reminders(store)])

    with pytest.raises(ConfigError, match=r"extensions=\[states, Reminders"):
        await cluster.start_member()


async def test_unsaved_grains_have_no_rows(server: PostgresServer, outbox: Any):
    async with cluster_on(server.dsn) as cluster:
        halls = [cluster.grain(Hall, f"guess {number}") for number in range(5)]
        await asyncio.gather(*(hall.count() for hall in halls))
        await halls[0].book("A1", "Ada")

        connection = await asyncpg.connect(server.dsn)
        query = "SELECT grain FROM dbgrains_grains WHERE grain LIKE '%guess%' ORDER BY grain"
        rows = await connection.fetch(query)
        await connection.close()

        assert [row["grain"][-1] for row in rows] == ["0"]
        assert await halls[0].count() == (1, 1)
        assert await halls[4].book("A1", "Ada") == 1


@pytest.mark.slow
async def test_pool_wait_lasts_while_pool_progresses(server: PostgresServer, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(postgres_pool, "QUEUE_S", 1.0)
    states = PostgresStateStore(server.dsn, connections=1)
    states.serve("queue")
    await states.pool.open()

    async def use() -> None:
        async with states.pool.connection() as connection:
            await connection.execute("SELECT pg_sleep(0.2)")

    try:
        await asyncio.gather(*(use() for _ in range(8)))
    finally:
        await states.detach()


@pytest.mark.parametrize("has_own_rows", [(True, True), (True, False), (False, True)])
async def test_sql_transaction_does_not_duplicate_append(server, has_own_rows):
    class Ledger(Grain, transactional=False):
        lines = StateList(str, maxlen=9)
        failures = State(int, default=0)

        async def _book(self, *, with_connection: bool) -> None:
            async with transaction(self) as step:
                if with_connection:
                    await (await step.connection()).execute("SELECT 1")
                await self.lines.append("paid")

        async def pay(self) -> None:
            with pytest.MonkeyPatch.context() as patch, pytest.raises(StorageUnavailableError):
                lose_answer(
                    patch, *((PostgresTransaction, "end") if has_own_rows[0] else (PostgresStateStore, "write"))
                )
                await self._book(with_connection=has_own_rows[0])
            await self.failures.save(1)
            await self._book(with_connection=has_own_rows[1])

        async def seen(self) -> list[str]:
            return self.lines[:]

    def lose_answer(patch, cls, name):
        original = getattr(cls, name)

        async def unanswered(*args, **kwargs):
            await original(*args, **kwargs)
            raise StorageUnavailableError("no answer")

        patch.setattr(cls, name, unanswered)

    async with Cluster("shop", kinds=[Ledger], extensions=[PostgresStateStore(server.dsn)]) as cluster:
        ledger = cluster.grain(Ledger, uuid.uuid4().hex)
        with pytest.raises(GrainError, match="added the same items or outbox calls"):
            await ledger.pay()

        assert await ledger.seen() == ["paid"]
