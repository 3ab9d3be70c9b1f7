"""A real Redis primary with a replica that a test can pause."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.support.waiting import until


@asynccontextmanager
async def replicated(server: Any = EmbeddedRedis) -> AsyncIterator[tuple[RedisServer, RedisServer]]:
    async with server(options={"repl-diskless-sync-delay": 0}) as primary, server() as replica:
        replica.command("REPLICAOF", "127.0.0.1", str(primary.port))
        await until(lambda: "master_link_status:up" in replica.reply_to("INFO", "replication"), timeout=30)
        primary.command("SET", "streaming", "yes")
        await until(lambda: replica.reply_to("EXISTS", "streaming"), timeout=30)
        yield primary, replica


@contextmanager
def paused(*replicas: RedisServer) -> Iterator[None]:
    for replica in replicas:
        replica.pause()
    try:
        yield
    finally:
        for replica in replicas:
            replica.resume()
