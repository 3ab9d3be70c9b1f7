"""A management command starts the cluster through `async_to_sync`. Turns store a tenant in thread and session."""

import threading

from asgiref.sync import async_to_sync, sync_to_async

from dbgrains import Cluster, Grain
from tests.released.programs._django import django_on_postgres, query

current = threading.local()


class Shop(Grain):
    async def enter(self) -> str:
        previous = await sync_to_async(getattr)(current, "tenant", "no tenant")
        await sync_to_async(setattr)(current, "tenant", self.context.identity)
        schema = await query("SHOW search_path")
        await query(f"SET search_path = {self.context.identity}")
        return f"{previous}, and the search path {schema}"


async def main():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        for tenant in ("north", "south"):
            print(tenant, "finds", await cluster.grain(Shop, tenant).enter())


with django_on_postgres():
    async_to_sync(main)()
