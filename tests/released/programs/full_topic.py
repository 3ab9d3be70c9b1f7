"""Publishes to a persistent topic while Redis is full: briefly, and for longer than their timeout."""

import asyncio
import sys

import structlog

from dbgrains import Cluster, RequestTimeoutError, StorageUnavailableError, Topics
from dbgrains.testing.redis_server import EmbeddedRedis


def member(redis):
    return Cluster("shop", redis=redis.url, extensions=[Topics(keep={"news*": 3600})])


async def main():
    async with EmbeddedRedis(skip_quarantine=True) as redis, member(redis) as cluster:
        publisher = cluster.publisher()
        await publisher.publish("news", "first", timeout=30)

        redis.command("CONFIG", "SET", "maxmemory", "1")
        asyncio.get_running_loop().call_later(1, redis.command, "CONFIG", "SET", "maxmemory", "0")
        print((await publisher.publish("news", "second", timeout=30)).sequence)

        redis.command("CONFIG", "SET", "maxmemory", "1")
        try:
            await publisher.publish("news", "third", timeout=2)
        except RequestTimeoutError:
            print("timed out")
        try:
            await publisher.publish("news/inactive", "first", timeout=3)
        except StorageUnavailableError:
            print("unavailable")
        redis.command("CONFIG", "SET", "maxmemory", "0")


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
