"""A member with the default lease joins through a registry whose first writes take 0.8 seconds."""

import asyncio
import sys

import structlog
from aiohttp import web

from dbgrains import Cluster, PartitionIdentityLookup, StorageUnavailableError
from dbgrains.testing.fake_consul import FakeConsul


class SlowConsul(FakeConsul):
    slow_writes = 3

    def routes(self):
        return [web.route(one.method, one.path, self.delayed(one.handler)) for one in super().routes()]

    def delayed(self, handler):
        async def handle(request):
            if request.method != "GET" and self.slow_writes:
                self.slow_writes -= 1
                await asyncio.sleep(0.8)
            return await handler(request)

        return handle


async def main():
    async with SlowConsul() as consul:
        try:
            async with Cluster("shop", provider=consul.provider(), lookup=PartitionIdentityLookup()):
                print("joined")
        except StorageUnavailableError:
            print("unavailable")


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
