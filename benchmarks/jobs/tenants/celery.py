"""The tenants in Celery. Its Redis transport reads the queues of a worker in turn."""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from celery import Celery

from benchmarks.jobs.tenants.load import LARGE, SLOTS, SMALL, TIMEOUT_S, Send, waits_of_job

SHARED: Final = "shared"

WORKERS: Final = {
    "shared": ("--queues", SHARED),
    "fair": ("--queues", f"{LARGE},{SMALL}", "--prefetch-multiplier", "1"),
}
"""The options of each. A prefetched job would start before the small tenant's, but with `acks_late` a multiplier of 1
prefetches none. That is slightly faster than `--disable-prefetch`.
"""

app = Celery("tenants", broker=os.environ.get("CELERY_BROKER_URL"))


@app.task(ignore_result=True, acks_late=True)
def deliver(directory: str, tenant: str, sent_at: float) -> None:
    for seconds in waits_of_job(directory, tenant, sent_at):
        time.sleep(seconds)


@asynccontextmanager
async def start(url: str) -> AsyncIterator[Send]:
    app.conf.broker_url = url
    async with AsyncExitStack() as stack:
        for name, options in WORKERS.items():
            worker = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "celery", "-A", __name__, "worker", "--hostname", name, *options,
                "--concurrency", str(SLOTS), "--without-gossip", "--without-mingle", "--without-heartbeat",
                env={**os.environ, "CELERY_BROKER_URL": url},
                stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
            )  # fmt: skip
            stack.push_async_callback(worker.wait)
            stack.callback(worker.terminate)
        async with asyncio.timeout(TIMEOUT_S):
            while len(await asyncio.to_thread(app.control.ping, limit=len(WORKERS))) < len(WORKERS):
                pass
        producer = stack.enter_context(app.producer_or_acquire())

        async def send(is_named: bool, directory: str, tenant: str, sent_at: float) -> None:
            deliver.apply_async((directory, tenant, sent_at), queue=tenant if is_named else SHARED, producer=producer)
            await asyncio.sleep(0)  # the other systems' clients share this event loop

        yield send
