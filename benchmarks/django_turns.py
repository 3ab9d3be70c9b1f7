"""The cost of a turn that queries with Django, with and without reused connections."""

import asyncio
import logging
import statistics
import time
from collections.abc import Awaitable
from importlib import import_module

import structlog

from dbgrains import Cluster, Grain
from dbgrains.testing import PostgresServer

TURNS = 300

django_db, sync_to_async = import_module("django.db"), import_module("asgiref.sync").sync_to_async


def query() -> None:
    with django_db.connection.cursor() as cursor:
        cursor.execute("SELECT 1")


class Reader(Grain):
    async def read(self, wait_s: float = 0.0, releases: bool = False) -> None:
        await sync_to_async(query)()
        if releases:
            await sync_to_async(django_db.connections.close_all)()
        await asyncio.sleep(wait_s)


async def seconds_of(work: Awaitable[object]) -> float:
    started = time.perf_counter()
    await work
    return time.perf_counter() - started


async def measure(max_age: int) -> None:
    django_db.connection.settings_dict["CONN_MAX_AGE"] = max_age
    async with Cluster("django", kinds=[Reader]) as cluster:
        readers = [cluster.grain(Reader, str(number), timeout=60) for number in range(TURNS)]
        turn_s = statistics.median([await seconds_of(readers[0].read()) for _ in range(TURNS)])
        print(f"CONN_MAX_AGE={max_age}: a turn takes {1000 * turn_s:.1f} ms")
        for wait_s, releases in ((0.0, False), (0.5, False), (0.5, True)):
            burst_s = await seconds_of(asyncio.gather(*(one.read(wait_s, releases) for one in readers)))
            print(f"  a burst of {TURNS} turns with {wait_s=} and {releases=} takes {burst_s:.1f} s")


def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    with PostgresServer() as server:
        host = server.dsn.partition("host=")[2]
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": host}
        import_module("django.conf").settings.configure(DATABASES={"default": database})
        import_module("django").setup()
        for max_age in (0, 60):
            asyncio.run(measure(max_age))


if __name__ == "__main__":
    main()
