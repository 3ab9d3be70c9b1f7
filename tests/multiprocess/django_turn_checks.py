"""Tests of concurrent turns that `test_django.py` copies into its project. Each class has its own settings."""

import asyncio
import multiprocessing
import threading
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from functools import partial
from unittest.mock import patch
from uuid import uuid4

from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import BaseCommand, call_command
from django.db import DatabaseError, InternalError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.models.signals import post_save
from django.http import HttpResponse
from django.test import TestCase, TransactionTestCase, override_settings
from django.urls import path
from psycopg import OperationalError
from shop.models import Invoice

from dbgrains import Cluster, DbgrainsError, Grain, SyncCluster, reentrant, workflow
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
thread_data = threading.local()
functions = {}


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


aquery = sync_to_async(query)


def swap_tenant(tenant):
    """Like a tenant library, marks Django's wrapper and uses the driver's cursor. Returns what was set before."""
    previous = getattr(connection, "tenant", "") + (query("SELECT current_setting('app.tenant', true)") or "")
    connection.tenant = tenant
    connection.connection.cursor().execute(f"SET app.tenant = {tenant}")
    return previous


def slow_query() -> None:
    Invoice.objects.count()
    gate.block()


async def read_as(tenant: str) -> str:
    await asyncio.create_task(aquery(f"SET search_path = {tenant}"))
    return await asyncio.create_task(aquery("SELECT name FROM customer"))


class Worker(Grain):
    async def run(self, name: str) -> int | str | None:
        return await functions.pop(name)()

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

    async def follow(self) -> AsyncIterator[int]:
        first = await aquery("SELECT pg_backend_pid()")
        await gate.wait()
        yield await aquery("SELECT pg_backend_pid()") - first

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

    async def swap_thread_data(self, tenant: str) -> str:
        def swap():
            previous, thread_data.tenant = getattr(thread_data, "tenant", ""), tenant
            return previous

        return await sync_to_async(swap)()

    async def read_through_driver(self, tenant: str) -> str:
        await aquery("SELECT 1")
        await sync_to_async(swap_tenant)(tenant)
        await gate.wait()
        return await aquery("SHOW app.tenant")

    async def read_database(self, name: str) -> str:
        await sync_to_async(lambda: setattr(connection, "settings_dict", connection.settings_dict | {"NAME": name}))()
        return await aquery("SELECT current_database()")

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
    max_age = 60
    """Most tests are about reused connections."""

    def setUp(self):
        self.enterContext(patch.dict(connection.settings_dict, CONN_MAX_AGE=self.max_age))
        gate.__init__()
        self.shop = self.enterContext(SyncCluster("test", kinds=[Worker, Hooked]))
        self.addCleanup(gate.opened.set)

    def worker(self, name):
        return self.shop.cluster.grain(Worker, str(name), timeout=60)

    def in_turn(self, function):
        functions[name := uuid4().hex] = function
        return self.worker(name).run(name)

    def run_in_turn(self, function):
        return self.gather([self.in_turn(sync_to_async(function))])[0]

    def gather(self, calls):
        async def run():
            return await asyncio.gather(*calls)

        return self.shop.run(run())

    def wait_for_arrivals(self, count):
        return until(lambda: len(gate.arrived) >= count, timeout=60)

    def gather_around_gate(self, calls, arrivals=None):
        async def open_gate():
            await self.wait_for_arrivals(arrivals or len(calls))
            gate.opened.set()

        gate.__init__()
        return self.gather([*calls, open_gate()])[:-1]

    def call_grain_after_save(self):
        def receiver(instance, **_):
            counts.append(self.shop.grain(Worker, f"for {instance.order}", idempotency_key="key").count())

        counts = []
        post_save.connect(receiver, Invoice, weak=False)
        self.addCleanup(post_save.disconnect, receiver, Invoice)
        return counts


def create_tenants(test):
    for name in TENANTS:
        query(f"CREATE SCHEMA {name}; CREATE TABLE {name}.customer AS SELECT '{name}' AS name")
        test.addCleanup(query, f"DROP SCHEMA {name} CASCADE")


class Turns(Case):
    def setUp(self):
        create_tenants(self)
        super().setUp()

    def count_open_connections(self):
        """Returns a list that receives the number of open connections whenever one is opened."""

        def receiver(connection, **_):
            opened.append(connection.connection)
            counts.append(sum(not one.closed for one in set(opened)))

        opened, counts = [], []
        connection_created.connect(receiver, weak=False)
        self.addCleanup(connection_created.disconnect, receiver)
        return counts

    def run_on_connect(self, sql):
        def receiver(**_):
            query(sql)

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
        worker = self.shop.grain(Worker, "one")

        assert len({worker.sql("SELECT pg_backend_pid()") for _ in range(20)}) < 10

    def test_by_default_each_turn_has_a_new_session(self):
        connection.settings_dict["CONN_MAX_AGE"] = 0
        worker = self.shop.grain(Worker, "one")

        for _ in range(10):
            worker.sql("SELECT set_config('app.tenant', 'north', true)")
            assert worker.sql("SELECT current_setting('app.tenant', true)") is None
        assert len({worker.sql("SELECT pg_backend_pid()") for _ in range(10)}) == 10

    def test_setting_does_not_reach_later_turns(self):
        worker = self.shop.grain(Worker, "one")

        for sql in ("SET app.tenant = north", "SELECT set_config('app.tenant', 'north', false)"):
            worker.sql(sql)
            assert worker.sql("SELECT current_setting('app.tenant', true)") in (None, "")

    def test_nested_calls_run_while_their_callers_hold_all_connections(self):
        counts = self.count_open_connections()
        nested = [self.worker(n).read_after_calls("north", [f"{n}a", f"{n}b"]) for n in range(60)]

        assert self.gather(nested) == ["north"] * 60
        assert max(counts) <= 5 * SLOTS  # usually 12, and one more for each 50 ms in which no caller ends

    def test_nested_call_is_not_stuck_behind_a_turn_that_waits_for_a_connection(self):
        nested = [self.worker(n).read_after_calls("north", ["shared"]) for n in range(30)]

        assert self.gather([*nested, self.worker("shared").read("north")]) == ["north"] * 31

    def test_receiver_can_call_a_grain_that_queries(self):
        counts = self.call_grain_after_save()

        self.gather(self.worker(n).bill() for n in range(30))

        assert len(counts) == 30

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
        worker = self.shop.grain(Worker, "one")

        assert [worker.swap_tenant("north") for _ in range(10)] == [""] * 10

    def test_reused_connection_is_set_up_like_a_new_one(self):
        self.run_on_connect("SET statement_timeout = '7min'")
        worker = self.shop.grain(Worker, "one")

        assert {worker.sql("SHOW statement_timeout") for _ in range(5)} == {"7min"}
        assert {worker.sql("SHOW TIME ZONE") for _ in range(5)} == {"UTC"}

    def test_cancelled_query_does_not_block_the_next_turn(self):
        worker = self.shop.grain(Worker, "one")

        worker.abandon_query()

        assert worker.count() == 0

    def test_step_can_query_on_its_own_event_loop(self):
        assert self.shop.grain(Worker, "one").count_on_another_loop() == 0

    def test_turn_keeps_the_setting_of_a_view(self):
        query("CREATE VIEW north.entry AS SELECT set_config('app.backend', pg_backend_pid()::text, false)")
        statements = "SELECT * FROM north.entry", "SELECT current_setting('app.backend')::int - pg_backend_pid()"

        assert self.gather_around_gate([self.worker(n).sql_around_wait(*statements) for n in range(20)]) == [0] * 20

    def test_waiting_streams_and_cursors_keep_their_connections_and_do_not_block_calls(self):
        async def read(stream):
            return [item async for item in stream]

        async def call_and_open_gate():
            await self.wait_for_arrivals(21)
            count = await self.worker("call").count()
            gate.opened.set()
            return count

        Invoice.objects.bulk_create(Invoice(order=number) for number in range(3))
        streams = [read(self.worker(n).follow()) for n in range(20)]

        results = self.gather([*streams, self.worker("cursor").iterate_around_wait(), call_and_open_gate()])

        assert results == [[0]] * 20 + [3, 3]

    def test_turns_that_release_their_connections_can_wait_in_any_number(self):
        async def poll():
            await Invoice.objects.acount()
            await sync_to_async(connections.close_all)()
            await gate.wait()
            return await Invoice.objects.acount()

        calls = [self.in_turn(poll) for _ in range(120)]  # more than max_connections

        assert self.gather_around_gate(calls) == [0] * 120

    def test_callers_that_hold_all_connections_of_the_database_are_reported(self):
        async def call_after_query():
            await Invoice.objects.acount()
            await gate.wait()
            with self.assertRaises(DbgrainsError):
                await self.shop.cluster.grain(Worker, uuid4().hex, timeout=1).count()

        query("CREATE ROLE single LOGIN CONNECTION LIMIT 1; GRANT SELECT ON shop_invoice TO single")
        self.enterContext(patch.dict(connection.settings_dict, USER="single"))

        with self.assertLogs("dbgrains", "WARNING") as logs:
            self.gather_around_gate([self.in_turn(call_after_query)])

        assert "connections.close_all" in str(logs.output)

    def test_advisory_lock_ends_with_its_turn(self):
        self.shop.grain(Worker, "one").sql("SELECT pg_advisory_lock(7)")

        query("SET lock_timeout = '30s'; SELECT pg_advisory_xact_lock(7); RESET lock_timeout")

    def test_connection_is_reused_unless_its_state_outlasts_a_reset(self):
        def backends(sql):
            return {self.run_in_turn(lambda: query(sql) or query("SELECT pg_backend_pid()")) for _ in range(8)}

        assert len(backends("SET app.tenant = north")) < 8
        assert len(backends("LISTEN news")) == len(backends("PREPARE one AS SELECT 1")) == 8

    def test_currval_follows_nextval(self):
        query("CREATE SEQUENCE north.ids")
        statements = "SELECT nextval('north.ids')", "SELECT currval('north.ids')"

        for _ in range(3):  # nothing suggests that `currval()` will follow
            self.shop.grain(Worker, "one").sql(statements[0])
        calls = [self.worker(n).sql_around_wait(*statements) for n in range(12)]

        assert sorted(self.gather_around_gate(calls)) == list(range(4, 16))

    def test_lastval_follows_an_insert(self):
        async def create():
            invoice = await Invoice.objects.acreate(order=uuid4().hex)
            await Invoice.objects.acount()
            return await aquery("SELECT lastval()") - invoice.pk

        assert self.gather(self.in_turn(create) for _ in range(30)) == [0] * 30

    def test_setting_that_bypasses_django_stays_with_its_turn(self):
        calls = [self.worker(n).read_through_driver(tenant) for n, tenant in enumerate(TENANTS * 8)]

        assert tuple(self.gather_around_gate(calls)) == TENANTS * 8

    def test_unobserved_setting_does_not_reach_later_turns(self):
        query("CREATE VIEW north.entry AS SELECT set_config('app.tenant', 'north', false)")
        worker = self.shop.grain(Worker, "one")

        for _ in range(5):
            worker.sql("SELECT * FROM north.entry")
            assert not worker.sql("SELECT current_setting('app.tenant', true)")

    def test_roles_tables_and_statements_do_not_reach_later_turns(self):
        worker = self.shop.grain(Worker, "one")

        for sql in ["CREATE TEMP TABLE note ()", "PREPARE one AS SELECT 1", "SET ROLE pg_monitor", "BEGIN"] * 3:
            worker.sql(sql)
            assert worker.sql("SELECT current_user") == "postgres"

    def test_thread_local_tenant_does_not_reach_later_turns(self):
        assert [self.shop.grain(Worker, "one").swap_thread_data("north") for _ in range(5)] == [""] * 5

    def test_tenants_with_their_own_databases_stay_apart(self):
        names = ["shop", "postgres"] * 8

        assert self.gather(self.worker(n).read_database(name) for n, name in enumerate(names)) == names

    def test_turns_wait_at_the_limit_of_the_database(self):
        query("CREATE ROLE limited LOGIN CONNECTION LIMIT 3")
        self.enterContext(patch.dict(connection.settings_dict, USER="limited"))
        tenants = TENANTS * 6
        calls = [self.worker(uuid4()).sql_around_wait(f"SET app.tenant = {one}", "SHOW app.tenant") for one in tenants]

        assert tuple(self.gather_around_gate(calls, arrivals=3)) == tenants

    def test_receiver_can_call_through_the_global_cluster(self):
        async def count(name):
            return await self.worker(name).count()

        def receiver(instance, **_):
            results.append(async_to_sync(count)(f"for {instance.order}"))

        results = []
        post_save.connect(receiver, Invoice, weak=False)
        self.addCleanup(post_save.disconnect, receiver, Invoice)
        self.gather(self.worker(n).bill() for n in range(150))  # more than max_connections

        assert len(results) == 150

    def test_tenants_can_call_through_the_global_cluster(self):
        async def read():
            await aquery("SET search_path = north")
            return await self.worker(uuid4()).read("south") + await aquery("SELECT name FROM customer")

        assert set(self.gather(self.in_turn(read) for _ in range(150))) == {"southnorth"}  # more than max_connections

    def test_single_thread_keeps_thread_data_and_locks(self):
        with SyncCluster("single", kinds=[Worker], django_single_thread=True) as cluster:
            cluster.grain(Worker, "one").swap_thread_data("north")
            cluster.grain(Worker, "one").sql("SELECT pg_advisory_lock(8)")

            assert cluster.grain(Worker, "two").swap_thread_data("") == "north"
            assert cluster.grain(Worker, "two").sql("SELECT pg_advisory_unlock(8)::int") == 1

    def test_unused_cursor_does_not_read_as_another_tenant(self):
        async def read(create_cursor):
            cursor = await sync_to_async(create_cursor)()
            await gate.wait()
            await sync_to_async(cursor.execute)("SELECT current_schema()")
            return cursor.fetchone()[0]

        def driver_cursor():
            connection.ensure_connection()
            return connection.connection.cursor()

        for create in (lambda: connection.cursor(), driver_cursor):
            readers = [self.in_turn(partial(read, create)) for _ in range(SLOTS)]
            tenants = [self.worker(n).sql_around_wait("SET search_path = north", "SELECT 1") for n in range(15)]

            assert self.gather_around_gate(readers + tenants)[:SLOTS] == ["public"] * SLOTS

    def test_kept_driver_connection_does_not_read_as_another_tenant(self):
        async def read():
            driver = await sync_to_async(lambda: query("SELECT 1") and connection.connection)()
            await gate.wait()
            cursor = await sync_to_async(driver.cursor)()
            await sync_to_async(cursor.execute)("SELECT current_schema()")
            return cursor.fetchone()[0]

        readers = [self.in_turn(read) for _ in range(SLOTS)]
        tenants = [self.worker(n).sql_around_wait("SET search_path = north", "SELECT 1") for n in range(15)]

        assert self.gather_around_gate(readers + tenants)[:SLOTS] == ["public"] * SLOTS

    def test_driver_connection_that_outlasts_its_turn_is_not_reused(self):
        def keep():
            connection.ensure_connection()
            kept.append(connection.connection)

        kept = []
        for _ in range(10):
            self.run_in_turn(keep)

        assert len(set(kept)) == 10

    def test_second_connection_is_outside_the_transaction(self):
        @transaction.atomic
        def audit():
            Invoice.objects.create(order="rolled back")
            with closing(connection.get_new_connection(connection.get_connection_params())) as second:
                second.cursor().execute("INSERT INTO shop_invoice VALUES (0, 'audit')")
                second.commit()
            transaction.set_rollback(True)

        self.run_in_turn(audit)

        assert [invoice.order for invoice in Invoice.objects.all()] == ["audit"]

    def test_connect_switches_to_the_database_of_another_tenant(self):
        def switch():
            query("SELECT 1")
            connection.settings_dict = connection.settings_dict | {"NAME": "postgres"}
            connection.connect()
            return query("SELECT current_database()")

        assert self.run_in_turn(switch) == "postgres"

    def test_forked_process_does_not_use_the_pool(self):
        def fork():
            connection.close()
            with multiprocessing.get_context("fork").Pool(1) as children:
                return children.apply(query, ["SELECT pg_backend_pid()"])

        pooled = self.gather(self.worker(n).sql("SELECT pg_backend_pid()") for n in range(20))

        assert self.run_in_turn(fork) not in pooled

    def test_receiver_can_prepare_a_statement_for_each_connection(self):
        self.run_on_connect("PREPARE seven AS SELECT 7")
        worker = self.shop.grain(Worker, "one")

        assert [worker.sql("EXECUTE seven") for _ in range(10)] == [7] * 10

    def test_closed_connection_is_reset_and_reused(self):
        def close_and_query():
            query("SET search_path = north")
            connection.close()
            assert query("SELECT current_schema()") == "public"
            return query("SELECT pg_backend_pid()")

        assert len({self.run_in_turn(close_and_query) for _ in range(20)}) < 10

    def test_connection_that_refused_a_write_is_not_reused(self):
        def write():
            query("SET default_transaction_read_only = on")  # as after a failover
            with self.assertRaises(InternalError):
                Invoice.objects.create(order="1")
            return query("SELECT pg_backend_pid()")

        assert len({self.run_in_turn(write) for _ in range(10)}) == 10

    def test_kept_driver_connection_survives_an_error(self):
        def keep_and_fail(kept):
            with connection.cursor() as cursor:
                kept.append(cursor.connection)
                cursor.execute("SELECT %s, %s, 1 / 0", [[1, 2], uuid4()])

        async def read():
            try:
                await sync_to_async(keep_and_fail)(kept := [])
            except DatabaseError:
                await gate.wait()
            return await sync_to_async(lambda: kept[0].execute("SELECT 7").fetchone()[0])()

        assert self.gather_around_gate([self.in_turn(read) for _ in range(12)]) == [7] * 12

    def test_turn_waits_at_the_limit_of_supabase(self):
        def connect(*args, **kwargs):
            if refusals:
                raise OperationalError(refusals.pop())
            return real_connect(*args, **kwargs)

        refusals = ["FATAL: Max client connections reached", "FATAL: MaxClientsInSessionMode: max clients reached"]
        real_connect = connection.Database.connect
        self.enterContext(patch.object(connection.Database, "connect", connect))

        assert self.shop.grain(Worker, "one").count() == 0
        assert not refusals


async def read_tenants(cluster):
    return tuple(await asyncio.gather(*(cluster.grain(Worker, str(n)).read(one) for n, one in enumerate(TENANTS * 5))))


async def start_and_read():
    async with Cluster("test", kinds=[Worker]) as cluster:
        return await read_tenants(cluster)


async def start_in_view(request):
    response = HttpResponse()
    response.cluster = Cluster("test", kinds=[Worker])
    await response.cluster.start_member()
    response.tenants = await read_tenants(response.cluster)
    return response


def sync_middleware(get_response):
    return lambda request: get_response(request)


urlpatterns = [path("", start_in_view)]


@override_settings(ROOT_URLCONF=__name__)
class Starts(TransactionTestCase):
    def setUp(self):
        create_tenants(self)

    def test_on_an_event_loop(self):
        with self.assertNoLogs("dbgrains.extensions.django.routing"):  # the probe of asgiref passes
            assert asyncio.run(start_and_read()) == TENANTS * 5

    def test_old_asgiref_is_logged(self):
        with patch("asgiref.__version__", "3.8.0"), self.assertLogs("dbgrains", "WARNING") as logs:
            assert asyncio.run(start_and_read()) == TENANTS * 5

        assert "upgrade asgiref to 3.8.1" in str(logs.output)

    def test_in_a_management_command(self):
        class Command(BaseCommand):
            @transaction.atomic
            def handle(self, **_):
                assert async_to_sync(start_and_read)() == TENANTS * 5

        call_command(Command())

    def test_turns_under_async_to_sync_share_no_thread_data(self):
        @async_to_sync
        async def command():
            async with Cluster("test", kinds=[Worker]) as cluster:
                return [await cluster.grain(Worker, tenant).swap_thread_data(tenant) for tenant in TENANTS]

        assert command() == ["", ""]

    def test_turn_that_waits_in_async_to_sync_lends_no_connection(self):
        def wait_as_tenant():
            query("SET search_path = north")
            async_to_sync(gate.wait)()

        @async_to_sync
        async def command():
            async with Cluster("test", kinds=[Worker]) as cluster:
                waiting = asyncio.create_task(cluster.grain(Worker, "one").run("wait"))
                await until(lambda: gate.arrived)
                schema = await cluster.grain(Worker, "two").sql("SELECT current_schema()")
                gate.opened.set()
                await waiting
                return schema

        gate.__init__()
        functions["wait"] = sync_to_async(wait_as_tenant)

        assert command() == "public"

    def test_in_a_view_under_asgi(self):
        async def visit():
            response = await self.async_client_class().get("/")
            try:
                assert response.tenants == await read_tenants(response.cluster) == TENANTS * 5
            finally:
                await response.cluster.shutdown()

        for middleware in ([], [f"{__name__}.sync_middleware"]):
            with self.subTest(middleware), self.settings(MIDDLEWARE=middleware):
                asyncio.run(visit())


class InTestTransaction(TestCase):
    async def test_grains_see_uncommitted_rows(self):
        await Invoice.objects.acreate(order="1")

        async with Cluster("test", kinds=[Worker]) as cluster:
            assert await cluster.grain(Worker, "one").count() == 1


class PreparedStatements(Case):
    def test_statements_survive_resets(self):
        options = {"server_side_binding": True, "prepare_threshold": 0}
        self.enterContext(patch.dict(connection.settings_dict, OPTIONS=options))
        worker = self.shop.grain(Worker, "one")

        assert [worker.count() for _ in range(20)] == [0] * 20
        assert any(worker.sql("SELECT count(*) FROM pg_prepared_statements") > 1 for _ in range(5))


class PgBouncer(Case):
    def test_resets_keep_encoding_and_time_zone(self):
        query("ALTER DATABASE shop SET TimeZone = 'Asia/Tokyo'; ALTER DATABASE shop SET client_encoding = LATIN1")
        self.enterContext(patch.dict(connection.settings_dict, NAME="shop", PORT=6432))
        sql = "SELECT '東京 ' || current_setting('TimeZone')"

        calls = [self.worker(n).sql_around_wait("SELECT 1", sql) for n in range(30)]

        assert self.gather_around_gate(calls) == ["東京 UTC"] * 30

    def test_transactions_keep_their_tenants(self):
        @transaction.atomic
        def read(tenant):
            query(f"SET LOCAL app.tenant = {tenant}")
            return query("SHOW app.tenant")

        self.enterContext(patch.dict(connection.settings_dict, NAME="shop", PORT=6432))
        tenants = TENANTS * 15

        assert tuple(self.gather(self.in_turn(partial(sync_to_async(read), one)) for one in tenants)) == tenants


class DjangosPool(Case):
    max_age = 0  # Django's pool allows no other

    def test_connection_is_reset_and_reused(self):
        def swap_path():
            assert query("SHOW search_path") != "north"
            query("SET search_path = north")
            return query("SELECT pg_backend_pid()")

        assert len({self.run_in_turn(swap_path) for _ in range(20)}) < 10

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
