"""The jobs of `outbox` and `delays` in Celery with Redis.

For empty jobs, one `solo` worker with a large prefetch uses a third less CPU than the default pool of processes.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from celery import Celery
from redis import Redis

from benchmarks.jobs.delays.load import TIMEOUT_S, Route
from benchmarks.jobs.outbox import JobQueue
from dbgrains.core.cluster.garbage_collection import THRESHOLD
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer

gc.set_threshold(*THRESHOLD)  # for the worker, because a member postpones collections too
app = Celery("jobs", broker=os.environ.get("CELERY_BROKER_URL"))
_delays: list[float] = []


@app.task(ignore_result=True)
def work(number: int) -> None:
    """Do a job."""


@app.task(ignore_result=True)
def record(sent_at: float) -> None:
    """Record the delay of this job."""
    _delays.append(time.monotonic() - sent_at)


@app.task(ignore_result=True)
def report() -> None:
    """Hand over the delays of all earlier jobs."""
    with Redis.from_url(app.conf.broker_url) as redis:
        redis.rpush("delays", json.dumps(_delays))
    _delays.clear()


@asynccontextmanager
async def start() -> AsyncIterator[JobQueue]:
    """The queue of `outbox`."""
    async with _worker() as server:
        yield JobQueue(lambda count: asyncio.to_thread(_enqueue, count), partial(_drain, server))


@asynccontextmanager
async def delay_route() -> AsyncIterator[Route]:
    """The route of `delays`. It sends on the event loop's thread, because a thread switch would add to the delay."""
    async with _worker() as server:
        with app.producer_or_acquire() as producer:

            async def send(_: int, sent_at: float) -> None:
                record.apply_async((sent_at,), producer=producer)
                await asyncio.sleep(0)  # the members in this process must renew their leases

            async def collect(count: int) -> list[float]:
                report.apply_async(producer=producer)
                _, reply = await asyncio.to_thread(server.reply_to, "BLPOP", "delays", "0", timeout_s=TIMEOUT_S)
                delays: list[float] = json.loads(reply)
                return delays

            yield Route(send, collect)


@asynccontextmanager
async def _worker() -> AsyncIterator[RedisServer]:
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
            yield server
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
