"""The jobs of `outbox` in Celery with Redis.

For empty jobs, one `solo` worker with a large prefetch uses a third less CPU than the default pool of processes.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from typing import Final

from celery import Celery

from benchmarks.report import Row, Target
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer

TIMEOUT_S: Final = 300.0

app = Celery("jobs", broker=os.environ.get("CELERY_BROKER_URL"))


@app.task
def work(number: int) -> None:
    """Do a job."""


async def rows(count: int) -> list[Row]:
    """Jobs stored per second, and done per second."""
    async with EmbeddedRedis() as server:
        app.conf.broker_url = server.url
        worker = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "celery", "-A", "benchmarks.celery_jobs", "worker",
            "--pool", "solo", "--prefetch-multiplier", "128",
            env={**os.environ, "CELERY_BROKER_URL": server.url},
            stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        try:
            await asyncio.to_thread(_measure, server, 1)  # when this one is done, the worker has started
            stored_per_s, done_per_s = await asyncio.to_thread(_measure, server, count)
        finally:
            worker.terminate()
            await worker.wait()
    return [
        Row.of(f"Celery, {count:,} jobs: enqueued", stored_per_s, "/s", Target()),
        Row.of(f"Celery, {count:,} jobs: completed", done_per_s, "/s", Target()),
    ]


def _measure(server: RedisServer, count: int) -> tuple[float, float]:
    """Jobs stored per second, and done per second from the first one stored to the last one done."""
    began = time.perf_counter()
    for number in range(count):
        work.delay(number)
    stored_s = time.perf_counter() - began
    while server.reply_to("LLEN", "celery") or server.reply_to("HLEN", "unacked"):
        if time.perf_counter() - began > TIMEOUT_S:
            raise TimeoutError(f"Celery has not done {count:,} jobs within {TIMEOUT_S:g} s")
        time.sleep(0.02)
    return count / stored_s, count / (time.perf_counter() - began)
