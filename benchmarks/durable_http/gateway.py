"""The counters as grains behind the HTTP gateway, with their state in Redis or PostgreSQL."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import uvloop
from fastapi import FastAPI

from benchmarks.counter import SavingCounter
from benchmarks.durable_http.service import COUNTERS, READY_S, Databases, Service, serve
from dbgrains import Cluster, PostgresStateStore
from dbgrains.asgi import cluster_lifespan, gateway
from dbgrains.testing.member_process import MemberProcess


def new_cluster(redis: str, postgres: str | None = None) -> Cluster:
    if postgres is None:
        return Cluster("on-redis", kinds=[SavingCounter], redis=redis)
    return Cluster("on-postgres", kinds=[SavingCounter], redis=redis, extensions=[PostgresStateStore(postgres)])


def on_redis(databases: Databases) -> AbstractAsyncContextManager[Service]:
    return _start(databases.redis)


def on_postgres(databases: Databases) -> AbstractAsyncContextManager[Service]:
    return _start(databases.redis, databases.postgres)


@asynccontextmanager
async def _start(*urls: str) -> AsyncIterator[Service]:
    async with await MemberProcess.start(__name__, *urls, ready_timeout_s=READY_S) as process:

        async def stored_total() -> int:
            await process.terminate()  # so that a new member loads the counters from the database
            async with new_cluster(*urls) as cluster:
                counters = [cluster.grain(SavingCounter, str(number), timeout=READY_S) for number in range(COUNTERS)]
                return sum(await asyncio.gather(*(counter.get() for counter in counters)))

        yield Service(process.announcement["port"], "/grains/saving/%d/increment", stored_total)


if __name__ == "__main__":
    app = FastAPI(lifespan=cluster_lifespan(new_cluster(*sys.argv[1:])))
    app.mount("/grains", gateway(kinds=[SavingCounter]))
    uvloop.run(serve(app))
