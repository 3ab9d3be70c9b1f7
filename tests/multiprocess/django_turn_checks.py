"""Tests of concurrent turns that `test_django.py` copies into its project. Each class has its own settings."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from unittest.mock import patch
from uuid import uuid4

from asgiref.sync import sync_to_async
from django.db import connection
from django.db.backends.signals import connection_created
from django.db.models.signals import post_save
from django.test import TransactionTestCase
from shop.models import Invoice

from dbgrains import Grain, SyncCluster, reentrant, workflow
from dbgrains.testing.waiting import until

SLOTS = 5
TENANTS = ("north", "south")


class Gate:
    """Holds queries and turns until the test opens it."""

    def __init__(self):
        self.arrived, self.opened = [], threading.Event()

    def block(self):
        self.arrived.append(None)
        assert self.opened.wait(60)

    async def wait(self):
        self.arrived.append(None)
        await until(self.opened.is_set, timeout=60)


gate = Gate()


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


aquery = sync_to_async(query)


def swap_tenant(tenant):
    """Like a tenant library, marks Django's wrapper and uses the driver's cursor. Returns what was set before."""
    previous = getattr(connection, "tenant", "") + (query("SELECT current_setting('app.tenant', true)") or "")
    connection.tenant = tenant
    connection.connection.execute(f"SET app.tenant = {tenant}")
    return previous


def slow_query() -> None:
    Invoice.objects.count()
    gate.block()


async def read_as(tenant: str) -> str:
    await asyncio.create_task(aquery(f"SET search_path = {tenant}"))
    return await asyncio.create_task(aquery("SELECT name FROM customer"))


class Worker(Grain):
    async def read(self, tenant: str) -> str:
        await aquery(f"SET search_path = {tenant}")
        return await aquery("SELECT name FROM customer")

    @reentrant
    async def read_in_tasks(self, tenant: str) -> str:
        return await read_as(tenant)

    async def read_in_stream(self, tenant: str) -> AsyncIterator[str]:
        await asyncio.create_task(aquery(f"SET search_path = {tenant}"))
        yield await aquery("SELECT name FROM customer")

    @workflow
    async def read_in_steps(self) -> list[str]:
        return list(await asyncio.gather(*(workflow.step(tenant, read_as, tenant) for tenant in TENANTS)))

    async def read_after_calls(self, tenant: str, callees: list[str]) -> str:
        await aquery(f"SET search_path = {tenant}")
        if callees:
            await self.context.grain(Worker, callees[0]).read_after_calls("south", callees[1:])
        return await aquery("SELECT name FROM customer")

    async def start_reading(self) -> None:
        async def read():
            await aquery("SET search_path = north")
            is_set.set()
            await gate.wait()
            return await aquery("SELECT name FROM customer")

        is_set = asyncio.Event()
        self.reading = asyncio.create_task(read())
        await is_set.wait()

    async def finish_reading(self) -> str:
        return await self.reading

    async def sql(self, sql: str) -> int | str | None:
        return await aquery(sql)

    async def sql_around_wait(self, first: str, second: str) -> int | str | None:
        await aquery(first)
        await gate.wait()
        return await aquery(second)

    async def swap_tenant(self, tenant: str) -> str:
        return await sync_to_async(swap_tenant)(tenant)

    async def poll(self) -> None:
        await Invoice.objects.acount()
        gate.arrived.append(None)
        while not gate.opened.is_set():
            await Invoice.objects.acount()

    async def count(self) -> int:
        return await Invoice.objects.acount()

    async def bill(self) -> None:
        await Invoice.objects.aget_or_create(order=self.context.identity)

    async def create(self) -> None:
        await Invoice.objects.acreate(order=self.context.identity)

    async def count_around_wait(self) -> int:
        await Invoice.objects.acount()
        await gate.wait()
        return await Invoice.objects.acount()

    async def iterate_around_wait(self) -> int:
        return len([await gate.wait() async for _ in Invoice.objects.aiterator(chunk_size=1)])

    async def report(self) -> None:
        await sync_to_async(slow_query)()

    async def abandon_query(self) -> None:
        running = asyncio.create_task(sync_to_async(slow_query)())
        await until(lambda: gate.arrived)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running

    @workflow
    async def report_in_step(self) -> None:
        await workflow.step("report", slow_query)

    @workflow
    async def count_on_another_loop(self) -> int:
        return await workflow.step("count", lambda: asyncio.run(Invoice.objects.acount()))


class Hooked(Grain):
    async def on_started(self) -> None:
        self.customer = await read_as(self.context.identity.partition("-")[0])

    async def on_stopping(self) -> None:
        gate.arrived.append(await read_as(self.customer))

    async def read(self) -> str:
        return self.customer


class Case(TransactionTestCase):
    def setUp(self):
        gate.__init__()
        self.shop = self.enterContext(SyncCluster("test", kinds=[Worker, Hooked]))
        self.addCleanup(gate.opened.set)

    def worker(self, name):
        return self.shop.cluster.grain(Worker, str(name), timeout=60)

    def gather(self, calls):
        async def run():
            return await asyncio.gather(*calls)

        return self.shop.run(run())

    def wait_for_arrivals(self, count):
        return until(lambda: len(gate.arrived) >= count, timeout=60)

    def call_grain_after_save(self):
        def receiver(instance, **_):
            counts.append(self.shop.grain(Worker, f"for {instance.order}", idempotency_key="key").count())

        counts = []
        post_save.connect(receiver, Invoice, weak=False)
        self.addCleanup(post_save.disconnect, receiver, Invoice)
        return counts


class Turns(Case):
    def setUp(self):
        for name in TENANTS:
            query(f"CREATE SCHEMA {name}; CREATE TABLE {name}.customer AS SELECT '{name}' AS name")
            self.addCleanup(query, f"DROP SCHEMA {name} CASCADE")
        self.addCleanup(connection.settings_dict.update, CONN_MAX_AGE=0)
        super().setUp()

    def count_open_connections(self):
        """Returns a list that receives the number of open connections whenever one is opened."""

        def receiver(connection, **_):
            opened.append(connection.connection)
            counts.append(sum(not one.closed for one in opened))

        opened, counts = [], []
        connection_created.connect(receiver, weak=False)
        self.addCleanup(connection_created.disconnect, receiver)
        return counts

    def set_timeout_on_connect(self):
        def receiver(**_):
            query("SET statement_timeout = '7min'")

        connection_created.connect(receiver, weak=False)
        self.addCleanup(connection_created.disconnect, receiver)

    def test_no_grain_reads_the_row_of_another_tenant(self):
        async def first(stream):
            [item] = [item async for item in stream]
            return item

        tenants = TENANTS * 25
        readers = {
            "method": lambda number, tenant: self.worker(number).read(tenant),
            "tasks": lambda number, tenant: self.worker(number % 3).read_in_tasks(tenant),
            "stream": lambda number, tenant: first(self.worker(number).read_in_stream(tenant)),
            "hook": lambda number, tenant: self.shop.cluster.grain(Hooked, f"{tenant}-{max_age}-{number}").read(),
        }
        for max_age in (0, 60):
            connection.settings_dict["CONN_MAX_AGE"] = max_age
            for name, read in readers.items():
                with self.subTest(name, max_age=max_age):
                    assert tuple(self.gather(read(*pair) for pair in enumerate(tenants))) == tenants

    def test_hooks_can_query_during_shutdown(self):
        for tenant in TENANTS * 10:
            self.shop.grain(Hooked, f"{tenant}-{uuid4()}").read()

        self.shop.close()

        assert sorted(gate.arrived) == sorted(TENANTS * 10)

    def test_concurrent_steps_have_their_own_connections(self):
        assert tuple(self.shop.grain(Worker, "one").read_in_steps()) == TENANTS

    def test_persistent_connection_is_reused(self):
        connection.settings_dict["CONN_MAX_AGE"] = 60
        worker = self.shop.grain(Worker, "one")

        assert len({worker.sql("SELECT pg_backend_pid()") for _ in range(20)}) < 10

    def test_setting_does_not_reach_later_turns(self):
        connection.settings_dict["CONN_MAX_AGE"] = 60
        worker = self.shop.grain(Worker, "one")

        for sql in ("SET app.tenant = north", "SELECT set_config('app.tenant', 'north', false)"):
            worker.sql(sql)
            assert worker.sql("SELECT current_setting('app.tenant', true)") in (None, "")

    def test_nested_calls_run_while_their_callers_hold_all_connections(self):
        counts = self.count_open_connections()
        nested = [self.worker(n).read_after_calls("north", [f"{n}a", f"{n}b"]) for n in range(30)]

        assert self.gather(nested) == ["north"] * 30
        assert max(counts) <= 2 * SLOTS + 2

    def test_nested_call_is_not_stuck_behind_a_turn_that_waits_for_a_connection(self):
        nested = [self.worker(n).read_after_calls("north", ["shared"]) for n in range(30)]

        assert self.gather([*nested, self.worker("shared").read("north")]) == ["north"] * 31

    def test_receiver_can_call_a_grain_that_queries(self):
        counts = self.call_grain_after_save()

        self.gather(self.worker(n).bill() for n in range(30))

        assert len(counts) == 30

    def test_waiting_turns_give_up_their_connections_unless_they_have_a_cursor(self):
        async def open_gate():
            await self.wait_for_arrivals(41)
            gate.opened.set()

        Invoice.objects.bulk_create(Invoice(order=number) for number in range(3))
        counts = self.count_open_connections()
        calls = [self.worker("cursor").iterate_around_wait(), *(self.worker(n).count_around_wait() for n in range(40))]

        assert self.gather([*calls, open_gate()])[:-1] == [3] * 41
        assert max(counts) <= 2 * SLOTS

    def test_slow_jobs_leave_a_connection_for_calls(self):
        for number in range(30):
            self.shop.outbox.call(self.shop.grain(Worker, str(number)).report)
        self.shop.run(self.wait_for_arrivals(SLOTS))

        assert self.shop.grain(Worker, "view").count() == 0
        assert len(gate.arrived) <= 2 * SLOTS

    def test_task_keeps_its_connection_after_its_turn(self):
        worker = self.shop.grain(Worker, "one")
        worker.start_reading()
        assert worker.read("south") == "south"

        gate.opened.set()

        assert worker.finish_reading() == "north"

    def test_any_number_of_waiting_turns_can_have_run_raw_sql(self):
        async def open_gate():
            await self.wait_for_arrivals(40)
            gate.opened.set()

        counts = self.count_open_connections()
        self.set_timeout_on_connect()
        calls = [self.worker(n).sql_around_wait("SELECT count(*) FROM shop_invoice", "SELECT 1") for n in range(40)]

        assert self.gather([*calls, open_gate()])[:-1] == [1] * 40
        assert max(counts) <= 2 * SLOTS

    def test_waiting_turns_keep_their_settings_and_do_not_block_others(self):
        async def open_gate():
            await self.wait_for_arrivals(len(statements))
            gate.opened.set()

        query("CREATE FUNCTION north.enter() RETURNS void AS 'SET search_path = north' LANGUAGE sql")
        statements = ["SET search_path = north", "SELECT north.enter()", "SELECT 1; set search_path = north"] * 4
        calls = [self.worker(n).sql_around_wait(sql, "SELECT name FROM customer") for n, sql in enumerate(statements)]

        assert self.gather([*calls, open_gate()])[:-1] == ["north"] * len(statements)

    def test_turns_that_never_pause_do_not_block_others(self):
        async def open_gate():
            await self.wait_for_arrivals(SLOTS + 1)
            gate.opened.set()

        self.gather([*(self.worker(n).poll() for n in range(SLOTS + 1)), open_gate()])

        assert len(gate.arrived) == SLOTS + 1

    def test_tenant_of_a_library_does_not_reach_later_turns(self):
        connection.settings_dict["CONN_MAX_AGE"] = 60
        worker = self.shop.grain(Worker, "one")

        assert [worker.swap_tenant("north") for _ in range(10)] == [""] * 10

    def test_reused_connection_is_set_up_like_a_new_one(self):
        connection.settings_dict["CONN_MAX_AGE"] = 60
        self.set_timeout_on_connect()
        worker = self.shop.grain(Worker, "one")

        assert {worker.sql("SHOW statement_timeout") for _ in range(5)} == {"7min"}
        assert {worker.sql("SHOW TIME ZONE") for _ in range(5)} == {"UTC"}

    def test_cancelled_query_does_not_block_the_next_turn(self):
        worker = self.shop.grain(Worker, "one")

        worker.abandon_query()

        assert worker.count() == 0

    def test_step_can_query_on_its_own_event_loop(self):
        assert self.shop.grain(Worker, "one").count_on_another_loop() == 0


class DjangosPool(Case):
    def test_steps_that_empty_the_pool_do_not_block_calls(self):
        connection.close()
        runs = [self.shop.grain(Worker, str(number)).report_in_step.start() for number in range(20)]
        self.shop.run(self.wait_for_arrivals(connection.pool.max_size))

        assert self.shop.grain(Worker, "view").count() == 0

        gate.opened.set()
        for run in runs:
            run.result()


class Sqlite(Case):
    def test_concurrent_turns_do_not_find_the_database_locked(self):
        self.gather(self.worker(n).bill() for n in range(100))

        assert Invoice.objects.count() == 100

    def test_receiver_can_call_a_grain_that_queries(self):
        counts = self.call_grain_after_save()

        self.shop.grain(Worker, "one").create()

        assert counts == [1]

    def test_turns_share_a_database_in_memory(self):
        self.enterContext(patch.dict(connection.settings_dict, NAME=":memory:"))  # as in a script
        self.shop.grain(Worker, "one").sql("CREATE TABLE note AS SELECT 7")

        assert self.gather(self.worker(n).sql("SELECT * FROM note") for n in range(20)) == [7] * 20
