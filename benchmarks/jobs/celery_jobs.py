"""The jobs of `outbox` in Celery with Redis.

For empty jobs, one `solo` worker with a large prefetch uses a third less CPU than the default pool of processes.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from celery import Celery

from benchmarks.jobs.outbox import JobQueue
from dbgrains.core.cluster.garbage_collection import THRESHOLD
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer

gc.set_threshold(*THRESHOLD)  # for the worker, because a member postpones collections too
app = Celery("jobs", broker=os.environ.get("CELERY_BROKER_URL"))


@app.task(ignore_result=True)
def work(number: int) -> None:
    """Do a job."""


@asynccontextmanager
async def start() -> AsyncIterator[JobQueue]:
    """Run a worker and its broker."""
    async with EmbeddedRedis() as server:
        app.conf.broker_url = server.url
        worker = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "celery", "-A", "benchmarks.jobs.celery_jobs", "worker",
            "--pool", "solo", "--prefetch-multiplier", "128",
            "--without-gossip", "--without-mingle", "--without-heartbeat",
            env={**os.environ, "CELERY_BROKER_URL": server.url},
            stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        try:
            yield JobQueue(lambda count: asyncio.to_thread(_enqueue, count), partial(_drain, server))
        finally:
            worker.terminate()
            await worker.wait()


def _enqueue(count: int) -> None:
    with app.producer_or_acquire() as producer:
        for number in range(count):
            work.apply_async((number,), producer=producer)


async def _drain(server: RedisServer, _: int) -> None:
    while server.reply_to("LLEN", "celery") or server.reply_to("HLEN", "unacked"):
        await asyncio.sleep(0.01)
