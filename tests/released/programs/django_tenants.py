"""A management command starts the cluster through `async_to_sync`. Each turn stores its tenant in its thread."""

import threading

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings

from dbgrains import Cluster, Grain

current = threading.local()


class Shop(Grain):
    async def enter(self) -> str:
        previous = await sync_to_async(getattr)(current, "tenant", "no tenant")
        await sync_to_async(setattr)(current, "tenant", self.context.identity)
        return previous


async def main():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        for tenant in ("north", "south"):
            print(tenant, "finds", await cluster.grain(Shop, tenant).enter())


settings.configure()
async_to_sync(main)()
