"""Operators' lists of reminders: internal entries are hidden, and PostgreSQL pages with a cursor."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, PostgresStateStore, Reminders, State, transaction, workflow
from dbgrains.jobs.queue.calls import FORGET
from dbgrains.jobs.queue.messages import ListReminders
from dbgrains.jobs.queue.rules import Plan, Progress
from dbgrains.jobs.queue.store import PAGE_MAX
from dbgrains.management.client import reminders as client
from dbgrains.model.identity import shard_of
from dbgrains.testing.postgres_server import PostgresServer, binaries

HOUR_US = 3_600_000_000


class Cart(Grain, transactional=False):
    total = State(int, default=0)

    @transaction
    async def advance(self) -> None:
        self.total.value += 1
        await self.reminders.set("run", self.advance, after=timedelta(days=30))

    @workflow
    async def buy(self) -> None:
        await self.advance()


async def store_entries(cluster, count, method, error=""):
    store, plan, progress = cluster.reminders.store, Plan(method).as_text(), Progress(error=error).as_text()
    due_us = store.now_us + HOUR_US
    for number in range(count):
        await store.set("cart/ada", f"{number:04}", plan, progress, due_us=due_us, delay_us=0, keep=False)


async def listed(cluster, kind=""):
    return [(row.kind, row.name) for row in await client.read_reminders(cluster, kind, 0, failed=False)]


async def test_internal_entries_need_their_kind_or_error():
    async with Cluster("shop", kinds=[Cart.kind(forget_after=timedelta(days=60))]) as cluster:
        await cluster.grain(Cart, "ada").buy()
        assert await cluster.reminders.store.get("cart/ada", "dbgrains.keys")

        assert await listed(cluster) == [("cart", "run")]
        assert await listed(cluster, "cart") == [("cart", "run"), ("cart", FORGET)]
        assert await listed(cluster, "cart.buy") == [("cart.buy", "run")]
        await store_entries(cluster, 1, FORGET, error="timed out")
        assert await listed(cluster) == [("cart", "0000"), ("cart", "run")]


async def test_record_of_a_limited_group_is_not_listed():
    has_started, may_end = asyncio.Event(), asyncio.Event()

    class Mailer(Grain):
        async def send(self) -> None:
            has_started.set()
            await may_end.wait()

    async with Cluster("shop", kinds=[Mailer]) as cluster:
        await cluster.outbox.options(group="mail", concurrency=1).call(cluster.grain(Mailer, "ada").send)
        await has_started.wait()
        assert await cluster.reminders.store.get("dbgrains.group/mail", "usage")

        rows, view = await client.read_reminders(cluster, "", 0, failed=False), await client.inspect_reminders(cluster)
        may_end.set()

    assert [row.method for row in rows] == [row.method for row in view.next] == ["mailer/ada.send"]


@pytest.mark.parametrize(("pages", "names", "is_partial"), [(1, [], True), (2, ["run"], False)])
async def test_dashboard_search_is_limited(monkeypatch, pages, names, is_partial):
    monkeypatch.setattr(client, "VIEW_PAGES_MAX", pages)
    async with Cluster("shop", kinds=[Cart]) as cluster:
        await store_entries(cluster, PAGE_MAX, FORGET)
        await cluster.grain(Cart, "ada").advance()

        view = await client.inspect_reminders(cluster)

    assert ([row.name for row in view.next], view.is_partial) == (names, is_partial)


@pytest.mark.thorough
@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_postgres_pages_by_cursor_or_offset():
    with PostgresServer() as server:
        states = PostgresStateStore(server.dsn)
        async with Cluster("shop", kinds=[Cart], extensions=[states, Reminders(states.reminder_store())]) as cluster:
            await store_entries(cluster, PAGE_MAX + 2, "advance")
            assert await listed(cluster) == [("cart", f"{number:04}") for number in range(PAGE_MAX + 2)]
            queue = shard_of("cart/ada", cluster.reminders.store.queues)

            first = await client.ask_about_reminders(cluster, ListReminders(queue))
            by_offset = await client.ask_about_reminders(cluster, ListReminders(queue, first.next))
            await cluster.reminders.store.cancel("cart/ada", "0000")  # shifts all offsets
            by_cursor = await client.ask_about_reminders(cluster, ListReminders(queue, first.next, after=first.after))

    assert by_cursor == by_offset
    assert len(by_cursor.rows) == 2
