"""A web service searches a new index while one of its members still runs without it."""

import asyncio
import sys

import structlog

from dbgrains import Cluster, ClusterStateError, Grain, RemoteConfig, State
from dbgrains.asgi import http_status
from dbgrains.testing.redis_server import EmbeddedRedis


def order_class(*, index):
    class Order(Grain):
        status = State(str, default="open", index=index)

    return Order


async def main():
    old, new = order_class(index=False), order_class(index=True)
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[old], redis=redis.url, remote=RemoteConfig.bind_to_localhost()),
        Cluster("shop", kinds=[new], redis=redis.url, remote=RemoteConfig.bind_to_localhost()) as cluster,
    ):
        try:
            await cluster.find(new, new.status == "open").count()
        except ClusterStateError as error:
            print(error.retryable, int(http_status(error)))
    print(int(http_status(ClusterStateError("final"))))


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
