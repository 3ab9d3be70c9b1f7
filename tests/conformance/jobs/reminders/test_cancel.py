"""Cancelling many reminders in one transaction, on each database."""

import uuid
from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest

from dbgrains import Cluster, Grain, PostgresStateStore, Reminders, SingleNodeIdentityLookup, State
from dbgrains.backends.postgres.reminders import PostgresReminderStore
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.accounts import on_redis

NAMES = [f"task {number}/é%" for number in range(30)]


class Planner(Grain, transactional=True):
    calls = State(int, default=0)

    async def plan(self, names: list[str]) -> None:
        for name in names:
            await self.reminders.set(name, self.ring, after=3600)

    async def ring(self) -> None:
        self.calls.value += 1

    async def drop(self, name: str) -> bool:
        return await self.reminders.cancel(name)

    async def drop_all(self, names: list[str]) -> list[bool]:
        return [await self.drop(name) for name in names]  # each in a nested transaction

    async def planned(self) -> list[str]:
        return sorted(reminder.name for reminder in await self.reminders.list())


class CancelSuite:
    """The tests. `store` is the class of the reminder store in the fixture `cluster`."""

    store: type[RedisReminderStore | PostgresReminderStore]

    async def test_reminders_are_not_read_one_by_one(self, cluster: Cluster) -> None:
        planner = cluster.grain(Planner, "ada")
        await planner.plan(NAMES)

        with patch.object(self.store, "get", autospec=True, side_effect=self.store.get) as get:
            existed = await planner.drop_all(NAMES)

        assert existed == [True] * len(NAMES)
        assert get.call_count < 5
        assert await planner.planned() == []

    @pytest.mark.parametrize("has_too_many", [False, True])
    async def test_cancel_returns_whether_it_existed(self, cluster: Cluster, monkeypatch, has_too_many: bool) -> None:
        if has_too_many:
            monkeypatch.setattr("dbgrains.backends.redis.reminders.NAMES_MAX", 2)
            monkeypatch.setattr("dbgrains.backends.postgres.reminders._NAMES", "SELECT $1::text, $2::text LIMIT 0")
        planner = cluster.grain(Planner, "ada")
        await planner.plan(NAMES)

        first = await planner.drop_all([*NAMES[:10], "missing", NAMES[0], NAMES[9]])
        second = await planner.drop_all([*NAMES[10:20], NAMES[9]])

        assert (first, second) == ([True] * 10 + [False] * 3, [True] * 10 + [False])
        assert await planner.planned() == sorted(NAMES[20:])


class TestRedis(CancelSuite):
    store = RedisReminderStore

    @pytest.fixture
    async def cluster(self, valkey: RedisServer) -> AsyncIterator[Cluster]:
        async with on_redis(valkey.url, 1, [Planner]) as cluster:
            yield cluster


class TestPostgres(CancelSuite):
    store = PostgresReminderStore

    @pytest.fixture
    async def cluster(self, postgres: PostgresServer) -> AsyncIterator[Cluster]:
        states = PostgresStateStore(postgres.dsn)
        name = f"cancel-{uuid.uuid4().hex[:12]}"
        extensions = [states, Reminders(states.reminder_store())]
        async with Cluster(name, lookup=SingleNodeIdentityLookup(), kinds=[Planner], extensions=extensions) as cluster:
            yield cluster
