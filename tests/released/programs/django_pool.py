"""More turns than the pool has connections each keep a temporary table while they wait."""

import asyncio
from tempfile import TemporaryDirectory

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection

from dbgrains import Cluster, Grain

REPORTS = 7
all_started = asyncio.Barrier(REPORTS)


@sync_to_async
def query(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()


class Report(Grain):
    async def build(self, number: int) -> int:
        await query(f"CREATE TEMP TABLE draft AS SELECT {number}")
        await all_started.wait()
        return (await query("SELECT * FROM draft"))[0][0]


async def main():
    async with Cluster("shop", kinds=[Report]) as cluster:
        print(await asyncio.gather(*(cluster.grain(Report, str(n), timeout=60).build(n) for n in range(REPORTS))))


with TemporaryDirectory() as directory:
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{directory}/shop.db"}})
    django.setup()
    asyncio.run(main())
