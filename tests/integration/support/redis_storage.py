"""Helpers for tests of the identity storage under Redis faults."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.errors import StorageUnavailableError
from dbgrains.lookups.db.storage import LeaseTerms
from dbgrains.testing.redis_server import RedisServer
from tests.support.waiting import until

OPEN = LeaseTerms(ttl_s=3600, gap_s=3600, quarantine_s=0)
"""No quarantine, and no expiry or gap during a test."""


@asynccontextmanager
async def storage_on(
    server: RedisServer | str, *, timeout_s: float = 5.0, cluster: str = "shop", joined: bool = True, **options: Any
) -> AsyncIterator[RedisIdentityStorage]:
    """A started storage; member `a` has joined shard 0."""
    storage = RedisIdentityStorage(server if isinstance(server, str) else server.url, **options)
    await storage.start(cluster, OPEN, operation_timeout_s=timeout_s)
    try:
        if joined:
            await storage.join(0, "a", "n", "a:1", 0)
        yield storage
    finally:
        await storage.stop()


async def once_available[T](operation: Callable[[], Awaitable[T]], timeout_s: float = 10.0) -> T:
    """Retry while the server is unavailable."""

    async def tried() -> tuple[T] | None:
        try:
            return (await operation(),)
        except StorageUnavailableError:
            return None

    (result,) = await until(tried, timeout_s)
    return result
