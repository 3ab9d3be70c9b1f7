"""The jobs of `outbox` and `delays` in Celery with Redis.

For empty jobs, `solo` workers with a large prefetch use a third less CPU than the default pool of processes.
`python -m benchmarks.jobs.celery_jobs` is a producer.
"""

import asyncio
import gc
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final

from celery import Celery
from redis import Redis

from benchmarks.fixtures.gc_threshold import THRESHOLD
from benchmarks.jobs.delays.load import TIMEOUT_S, Route
from benchmarks.jobs.outbox import JobQueue
from dbgrains.testing.member_process import MemberProcess, announce
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer

PRODUCERS: Final = {"Celery, 1 producer": 1, "Celery, 3 producers": 3}
"""One completes the most jobs, because it leaves the most time to the workers. Three enqueue the most."""

WORKERS: Final = 2

gc.set_threshold(*THRESHOLD)  # because a member postpones collections too
app = Celery("jobs", broker=os.environ.get("CELERY_BROKER_URL"))
_delays: list[float] = []


@app.task(name="work", ignore_result=True)  # named, because a producer runs this module as `__main__`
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
async def start() -> AsyncIterator[dict[str, JobQueue]]:
    """The queues of `outbox`."""
    async with _workers(WORKERS) as server, AsyncExitStack() as stack:
        for _ in range(max(PRODUCERS.values())):
            producer = await MemberProcess.start(__name__, environment={"CELERY_BROKER_URL": server.url})
            await stack.enter_async_context(producer)
        yield {
            name: JobQueue(partial(_enqueue, server, producers), partial(_drain, server))
            for name, producers in PRODUCERS.items()
        }


@asynccontextmanager
async def delay_route() -> AsyncIterator[Route]:
    """The route of `delays`. It sends on the event loop's thread, because a thread switch would add to the delay."""
    async with _workers(1) as server:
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
async def _workers(count: int) -> AsyncIterator[RedisServer]:
    """Run workers and their broker, and wait until each of them responds."""
    async with EmbeddedRedis() as server, AsyncExitStack() as stack:
        app.conf.broker_url = server.url
        for number in range(count):
            worker = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "celery", "-A", __name__, "worker", "--hostname", f"worker-{number}",
                "--pool", "solo", "--prefetch-multiplier", "128",
                "--without-gossip", "--without-mingle", "--without-heartbeat",
                env={**os.environ, "CELERY_BROKER_URL": server.url},
                stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
            )  # fmt: skip
            stack.push_async_callback(worker.wait)
            stack.callback(worker.terminate)
        async with asyncio.timeout(TIMEOUT_S):
            while len(await asyncio.to_thread(app.control.ping, limit=count)) < count:
                pass
        yield server


async def _enqueue(server: RedisServer, producers: int, count: int) -> None:
    """Give each producer its share of the jobs, and wait until they are in the broker."""
    server.reply_to("RPUSH", "shares", *(str(len(range(first, count, producers))) for first in range(producers)))
    for _ in range(producers):
        await asyncio.to_thread(server.reply_to, "BLPOP", "enqueued", "0", timeout_s=TIMEOUT_S)


def _produce() -> None:
    """Enqueue each share that `_enqueue` hands out."""
    with Redis.from_url(app.conf.broker_url, socket_timeout=None) as redis, app.producer_or_acquire() as producer:
        announce()
        while True:
            _, count = redis.execute_command("BLPOP", "shares", 0)
            for number in range(int(count)):
                work.apply_async((number,), producer=producer)
            redis.rpush("enqueued", count)


async def _drain(server: RedisServer, _: int) -> None:
    while server.reply_to("LLEN", "celery") or server.reply_to("HLEN", "unacked"):
        await asyncio.sleep(0.01)


if __name__ == "__main__":
    _produce()
