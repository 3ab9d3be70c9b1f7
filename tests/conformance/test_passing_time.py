"""`pass_time` with reminders and the outbox in PostgreSQL: the test of a service that has tables of its own."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, PostgresStateStore, Reminders, State, atomic
from dbgrains.testing.postgres_server import PostgresServer, binaries

DAY = timedelta(days=1)


class Meter(Grain):
    readings = State(int, default=0)

    async def begin(self) -> None:
        await self.reminders.set("read", self.read, every=DAY)

    @atomic
    async def read(self, due: datetime) -> None:
        await self.outbox.call(self.context.grain(Bill, "all").add, due)
        await self.readings.save(self.readings.value + 1)


class Bill(Grain):
    days = State(list[datetime], default=[])

    @atomic
    async def add(self, day: datetime) -> None:
        async with atomic(self) as step:
            await (await step.connection()).execute("SELECT 1")
            await self.days.save([*self.days.value, day])

    async def add_later(self, day: datetime) -> None:
        async with atomic(self):
            await self.outbox.call_later(DAY, self.add, day)

    async def billed(self) -> list[datetime]:
        return self.days.value


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server


def in_postgres(dsn: str, redis: str | None = None) -> Cluster:
    states = PostgresStateStore(dsn)
    extensions = [states, Reminders(states.reminder_store())]
    return Cluster(f"time-{uuid.uuid4().hex[:12]}", kinds=[Meter, Bill], redis=redis, extensions=extensions)


async def test_each_due_time_comes_once_and_the_calls_that_follow_from_it_have_ended(postgres: PostgresServer):
    async with in_postgres(postgres.dsn) as cluster:
        await cluster.grain(Meter, "cellar").begin()

        await cluster.reminders.pass_time(5.5 * DAY)

        days = await cluster.grain(Bill, "all").billed()
        assert [day - days[0] for day in days] == [number * DAY for number in range(5)]


async def test_a_delay_counts_from_the_time_that_has_passed(postgres: PostgresServer):
    async with in_postgres(postgres.dsn) as cluster:
        bill, day = cluster.grain(Bill, "all"), datetime.fromisoformat("2026-01-01T00:00Z")
        await cluster.reminders.pass_time(30 * DAY)
        await bill.add_later(day)
        await cluster.outbox.call_later(DAY, bill.add, day)

        await cluster.reminders.pass_time(0.9 * DAY)
        early = await bill.billed()
        await cluster.reminders.pass_time(0.2 * DAY)

        assert (early, await bill.billed()) == ([], [day, day])


async def test_time_passes_for_no_other_cluster_in_the_database(postgres: PostgresServer):
    async with in_postgres(postgres.dsn) as one, in_postgres(postgres.dsn) as other:
        await other.grain(Meter, "cellar").begin()

        await one.reminders.pass_time(2 * DAY)
        await other.reminders.pass_time(0.5 * DAY)

        assert await other.grain(Bill, "all").billed() == []


async def test_time_cannot_pass_for_one_of_several_members(postgres: PostgresServer):
    cluster = in_postgres(postgres.dsn, "redis://127.0.0.1:1")  # is never started

    with pytest.raises(ConfigError, match=r"has its own clock; expected a Cluster without `redis=`"):
        await cluster.reminders.pass_time(DAY)
