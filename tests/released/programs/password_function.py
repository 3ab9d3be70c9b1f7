"""A Redis password comes from a function, which fails at two starts, and later returns a rotated password."""

import asyncio
import sys

import structlog

from dbgrains import Cluster, PartitionIdentityLookup, RedisProvider, RedisReminderStore, StorageAuthError, run
from dbgrains.testing.redis_server import EmbeddedRedis


def exit_code_after(error):
    def password():
        raise error

    return run(Cluster("shop", provider=RedisProvider(redis.url, password=password), lookup=PartitionIdentityLookup()))


async def rotate():
    password = "first-secret"
    redis.command("ACL", "SETUSER", "shop", "on", f">{password}", "~*", "+@all")
    store = RedisReminderStore(redis.url, username="shop", password=lambda: password)
    await store.start("shop")
    password = "second-secret"
    redis.command("ACL", "SETUSER", "shop", "resetpass", f">{password}")
    redis.command("CLIENT", "KILL", "USER", "shop")
    await asyncio.to_thread(redis.command, "PING")  # meanwhile, the event loop sees the connections close
    try:
        await store.used([0])
        print("rotation: reconnected")
    except StorageAuthError:
        print("rotation: rejected")
    await store.stop()


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with EmbeddedRedis() as redis:
    print("outage:", exit_code_after(TimeoutError()))
    print("missing variable:", exit_code_after(KeyError("PASSWORD")))
    asyncio.run(rotate())
