"""`pass_time` with reminders and the outbox in PostgreSQL: the test of a service that has tables of its own."""

import inspect
import uuid
from contextlib import asynccontextmanager
from datetime import datetime, timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, PostgresStateStore, Reminders, State, transaction
from dbgrains.testing.postgres_server import PostgresServer
from tests.architecture.pages import definitions
from tests.architecture.source import ROOT

DAY = timedelta(days=1)


class Meter(Grain, transactional=False):
    readings = State(int, default=0)

    async def begin(self) -> None:
        await self.reminders.set("read", self.read, every=DAY)

    @transaction
    async def read(self, due: datetime) -> None:
        await self.outbox.call(self.context.grain(Bill, "all").add, due)
        await self.readings.save(self.readings.value + 1)


class Bill(Grain, transactional=False):
    days = State(list[datetime], default=[])

    @transaction
    async def add(self, day: datetime) -> None:
        async with transaction(self) as step:
            await (await step.connection()).execute("SELECT 1")
            await self.days.save([*self.days.value, day])

    async def add_later(self, day: datetime) -> None:
        async with transaction(self):
            await self.outbox.call_later(DAY, self.add, day)

    async def billed(self) -> list[datetime]:
        return self.days.value


def in_postgres(dsn: str, **databases: str) -> Cluster:
    states = PostgresStateStore(dsn)
    extensions = [states, Reminders(states.reminder_store())]
    return Cluster(f"time-{uuid.uuid4().hex[:12]}", kinds=[Meter, Bill], extensions=extensions, **databases)


@pytest.mark.slow
async def test_due_work_runs_once_to_completion(postgres: PostgresServer):
    async with in_postgres(postgres.dsn) as cluster:
        await cluster.grain(Meter, "cellar").begin()

        await cluster.reminders.pass_time(5.5 * DAY)

        days = await cluster.grain(Bill, "all").billed()
        assert [day - days[0] for day in days] == [number * DAY for number in range(5)]


@pytest.mark.gate
async def test_delay_starts_from_advanced_time(postgres: PostgresServer):
    async with in_postgres(postgres.dsn) as cluster:
        bill, day = cluster.grain(Bill, "all"), datetime.fromisoformat("2026-01-01T00:00Z")
        await cluster.reminders.pass_time(30 * DAY)
        await bill.add_later(day)
        await cluster.outbox.call_later(DAY, bill.add, day)

        await cluster.reminders.pass_time(0.9 * DAY)
        early = await bill.billed()
        await cluster.reminders.pass_time(0.2 * DAY)

        assert (early, await bill.billed()) == ([], [day, day])


@pytest.mark.slow
async def test_other_clusters_are_unaffected(postgres: PostgresServer):
    async with in_postgres(postgres.dsn) as one, in_postgres(postgres.dsn) as other:
        await other.grain(Meter, "cellar").begin()

        await one.reminders.pass_time(2 * DAY)
        await other.reminders.pass_time(0.5 * DAY)

        assert await other.grain(Bill, "all").billed() == []


async def test_requires_known_members(postgres: PostgresServer):
    cluster = in_postgres(postgres.dsn, redis="redis://127.0.0.1:1")  # is never started

    with pytest.raises(ConfigError, match="has not started; expected its only running member"):
        await cluster.reminders.pass_time(DAY)


@pytest.mark.thorough
@pytest.mark.parametrize(("client", "found"), [(False, "has 2 members"), (True, "is a client")])
async def test_second_process_is_rejected(postgres: PostgresServer, client, found):
    name = uuid.uuid4().hex
    async with Cluster(name, postgres=postgres.dsn), Cluster(name, postgres=postgres.dsn, client=client) as second:
        with pytest.raises(ConfigError, match=found):
            await second.reminders.pass_time(DAY)


@pytest.mark.parametrize("in_memory", [True, pytest.param(False, marks=pytest.mark.thorough)])
async def test_always_running_grains_start_first(postgres: PostgresServer, in_memory):
    class SmartMeter(Grain):
        days = 0

        async def on_started(self) -> None:
            if self.context.identity == "broken":
                raise OSError("no signal")
            await self.reminders.set("read", self.read, every=DAY)

        async def read(self) -> None:
            SmartMeter.days += 1

    kinds = [SmartMeter.kind(always=["broken", "cellar"])]
    async with Cluster(uuid.uuid4().hex, kinds=kinds, **({} if in_memory else {"postgres": postgres.dsn})) as cluster:
        await cluster.reminders.pass_time(3.5 * DAY)

    assert SmartMeter.days == 3


@pytest.mark.thorough
async def test_guides_fixture_isolates_tests(postgres: PostgresServer, monkeypatch):
    monkeypatch.setenv("DBGRAINS_POSTGRES", postgres.dsn)
    guide = vars(definitions(ROOT / "docs/guides/testing.md"))
    servers = vars(definitions(ROOT / "docs/guides/simulation.md"))
    servers["Book"] = guide["Book"]
    fixture = asynccontextmanager(inspect.unwrap(servers["postgres_cluster"]))

    async with Cluster("library", kinds=[guide["Book"]], postgres=postgres.dsn) as development:
        for _ in range(2):
            async with fixture() as library:
                await guide["test_a_book_becomes_overdue"](library)

        assert await development.grain(guide["Book"], "dune").get_status() == "available"
