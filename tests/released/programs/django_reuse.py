"""Turns in a loop reuse connections if they define no custom setting, or if `CONN_MAX_AGE` allows it."""

import asyncio

from django.conf import settings

from dbgrains import Cluster, Grain
from tests.released.programs._django import django_on_postgres, query

TURNS = 30
STATEMENTS = {
    "built-in setting": (0, "SELECT set_config('search_path', 'north', false)"),
    "volatile function": (0, "SELECT setseed(0.5)"),
    "large string": (0, f"SELECT length('{'set app.tenant (soon); ' * 5000}')"),
    "custom setting": (60, "SET app.tenant = north"),
}


class Shop(Grain):
    async def run(self, sql: str) -> int:
        await query(sql)
        return await query("SELECT pg_backend_pid()")


async def main():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        for name, (max_age, sql) in STATEMENTS.items():
            settings.DATABASES["default"]["CONN_MAX_AGE"] = max_age
            sessions = {await cluster.grain(Shop, "one", timeout=45).run(sql) for _ in range(TURNS)}
            print(f"{name}:", "reused" if len(sessions) < TURNS / 2 else "reconnected")


with django_on_postgres():
    asyncio.run(main())
