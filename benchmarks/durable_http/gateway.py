"""The counters as grains behind the HTTP gateway, and the workflow behind a route, on Redis or PostgreSQL."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import uvloop
from fastapi import FastAPI

from benchmarks.counter import Chain, SavingCounter
from benchmarks.durable_http.service import COUNTERS, READY_S, STEPS, WORKFLOW_PATH, Databases, Service, serve
from dbgrains import Cluster
from dbgrains.asgi import cluster_lifespan, gateway
from dbgrains.testing.member_process import MemberProcess


def new_cluster(url: str) -> Cluster:
    if url.startswith("redis"):
        return Cluster("on-redis", kinds=[SavingCounter, Chain], redis=url)
    return Cluster("on-postgres", kinds=[SavingCounter, Chain], postgres=url)


def on_redis(databases: Databases) -> AbstractAsyncContextManager[Service]:
    return _start(databases.redis)


def on_postgres(databases: Databases) -> AbstractAsyncContextManager[Service]:
    return _start(databases.postgres)


@asynccontextmanager
async def _start(url: str) -> AsyncIterator[Service]:
    async with await MemberProcess.start(__name__, url, ready_timeout_s=READY_S) as process:

        async def stored_total() -> int:
            await process.terminate()  # so that a new member loads the counters from the database
            async with new_cluster(url) as cluster:
                counters = [cluster.grain(SavingCounter, str(number), timeout=READY_S) for number in range(COUNTERS)]
                return sum(await asyncio.gather(*(counter.get() for counter in counters)))

        yield Service(process.announcement["port"], "/grains/saving/%d/increment", stored_total)


def main() -> None:
    cluster = new_cluster(sys.argv[1])
    app = FastAPI(lifespan=cluster_lifespan(cluster))
    app.mount("/grains", gateway(kinds=[SavingCounter]))

    @app.post(WORKFLOW_PATH)
    async def run() -> int:
        return await cluster.grain(Chain, "one").count_to(STEPS)

    uvloop.run(serve(app))


if __name__ == "__main__":
    main()
