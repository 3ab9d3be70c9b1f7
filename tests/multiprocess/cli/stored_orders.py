"""Orders that a released version stores: python -m tests.multiprocess.cli.stored_orders STATUS REDIS_URL [POSTGRES_DSN]

It uses only what the released documentation shows: 0.1.0 has no declared states, and no PostgreSQL.
"""

import asyncio
import sys
from typing import Any

import structlog

import dbgrains
from dbgrains import (
    Cluster,
    DbIdentityLookup,
    Grain,
    GrainContext,
    RedisIdentityStorage,
    RedisProvider,
    RemoteConfig,
)
from tests.released.class_options import NOT_TRANSACTIONAL

NAME = "orders"

IDENTITIES = [f"Zürich {{{number}}}/a:b" for number in range(60)]


class Order(Grain, **NOT_TRANSACTIONAL):
    """Its status is the only value that it keeps."""

    if hasattr(dbgrains, "State"):
        status: Any = dbgrains.State(str, default="new")
    else:

        def __init__(self, context: GrainContext) -> None:
            super().__init__(context)
            self.status = dbgrains.RedisGrainState(context, str, default="new")

        async def on_started(self) -> None:
            await self.status.load()

    async def be(self, status: str) -> None:
        await self.status.save(status)


def orders(cls: type[Grain], redis_url: str, postgres_dsn: str = "") -> Cluster:
    """A member that keeps its states in Redis, or in PostgreSQL if that is given."""
    return Cluster(
        name=NAME,
        provider=RedisProvider(redis_url),
        lookup=DbIdentityLookup(RedisIdentityStorage(redis_url)),
        kinds=[cls],
        remote=RemoteConfig.bind_to_localhost(),
        extensions=[dbgrains.PostgresStateStore(postgres_dsn)] if postgres_dsn else [],
    )


async def main(status: str, *urls: str) -> None:
    """Give all orders this status."""
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    async with orders(Order, *urls) as cluster:
        await asyncio.gather(*(cluster.grain(Order, identity, timeout=30).be(status) for identity in IDENTITIES))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
