"""Tests that `test_django.py` copies into its project. Django cannot be unconfigured, so they run in a subprocess."""

import asyncio
from contextvars import ContextVar
from decimal import getcontext, localcontext

from asgiref.sync import sync_to_async
from django.db import OperationalError, connection
from django.http import HttpResponse
from django.test import TransactionTestCase, override_settings
from django.urls import path
from shop.models import Invoice

from dbgrains import Grain, SyncCluster, workflow
from dbgrains.testing.waiting import until

TENANT = ContextVar("tenant", default="none")


def query(sql, *values):
    with connection.cursor() as cursor:
        cursor.execute(sql, values)
        return cursor.fetchone()[0]


def backend() -> int:
    return query("SELECT pg_backend_pid()")


async def async_backend() -> int:
    return await sync_to_async(backend)()


class Clerk(Grain):
    async def on_started(self) -> None:
        self.first = await async_backend()

    async def in_hook(self) -> int:
        return self.first

    async def in_method(self) -> int:
        return await async_backend()

    @workflow
    async def in_step(self) -> int:
        return await workflow.step("query", backend)

    @workflow
    async def in_async_step(self) -> int:
        return await workflow.step("query", async_backend)

    async def iterate(self) -> list[int]:
        other = self.context.grain(Clerk, "other")
        return [await other.in_method() async for _ in Invoice.objects.aiterator(chunk_size=1)]

    async def reconnects(self) -> bool:
        before = await async_backend()
        try:
            await sync_to_async(query)("SELECT pg_terminate_backend(pg_backend_pid())")
        except OperationalError:
            return await async_backend() != before
        return False

    async def variables(self) -> tuple[str, int]:
        return TENANT.get(), getcontext().prec


class Connections(TransactionTestCase):
    def setUp(self):
        self.clerk = self.enterContext(SyncCluster("test", kinds=[Clerk])).grain(Clerk, "one")

    def keep_connections(self):
        connection.settings_dict["CONN_MAX_AGE"] = None
        self.addCleanup(connection.settings_dict.update, CONN_MAX_AGE=0)

    def test_even_persistent_connections_are_closed(self):
        def is_closed(pid):
            try:
                return not query("SELECT count(*) FROM pg_stat_activity WHERE pid = %s", pid)
            finally:
                connection.close()

        self.keep_connections()
        for name in ("in_hook", "in_method", "in_step", "in_async_step"):
            with self.subTest(name):
                pid = getattr(self.clerk, name)()
                asyncio.run(until(lambda pid=pid: asyncio.to_thread(is_closed, pid)))

    def test_turns_reuse_connections_only_with_conn_max_age(self):
        assert len({self.clerk.in_method() for _ in range(20)}) == 20
        self.keep_connections()
        assert len({self.clerk.in_method() for _ in range(20)}) < 10

    def test_connection_that_broke_in_the_pool_is_replaced(self):
        self.keep_connections()
        pid = self.clerk.in_method()

        query("SELECT pg_terminate_backend(%s, 10000)", pid)

        assert self.clerk.in_method() != pid

    def test_cursor_survives_other_turns(self):
        Invoice.objects.bulk_create(Invoice(order=number) for number in range(3))

        assert len(self.clerk.iterate()) == 3

    def test_broken_connection_is_replaced_within_turn(self):
        assert self.clerk.reconnects()


def create_cluster(request):
    response, token = HttpResponse(), TENANT.set("ada")
    with localcontext(prec=5):
        response.cluster = SyncCluster("test", kinds=[Clerk])
        with response.cluster as scoped:
            response.scoped = scoped.grain(Clerk, "one").variables()
        response.cluster.start()
    TENANT.reset(token)
    return response


urlpatterns = [path("", create_cluster)]


@override_settings(ROOT_URLCONF=__name__)
class Variables(TransactionTestCase):
    def check(self, response):
        self.addCleanup(response.cluster.close)
        assert response.scoped == ("ada", 5)
        assert response.cluster.grain(Clerk, "one").variables() == ("none", 5)

    def test_wsgi_request_leaks_no_connection(self):
        self.check(self.client.get("/"))

    def test_asgi_request_leaks_no_connection(self):
        self.check(asyncio.run(self.async_client.get("/")))

    def test_startup_connections_stay_open(self):
        self.addCleanup(TENANT.reset, TENANT.set("all"))
        cluster = SyncCluster("test", kinds=[Clerk])
        self.addCleanup(cluster.close)

        assert cluster.grain(Clerk, "one").variables()[0] == "all"
