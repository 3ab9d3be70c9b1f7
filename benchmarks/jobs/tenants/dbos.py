"""The tenants in DBOS. `python -m benchmarks.jobs.tenants.dbos URL` is the worker.

A job is a workflow without steps, which is the least that DBOS stores.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from dbos import DBOS, DBOSClient

from benchmarks.jobs.tenants.load import SLOTS, TIMEOUT_S, Send, waits_of_job
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone

SHARED: Final = "shared"
PARTITIONED: Final = "partitioned"

POLL_S: Final = 0.005
"""At 1 ms, polling takes so much CPU time that jobs start later."""

BUSY_S: Final = 0.5

_job_ended_at = {SHARED: 0.0, PARTITIONED: 0.0}


@asynccontextmanager
async def start(url: str) -> AsyncIterator[Send]:
    url = url.replace("@/", "@localhost/")  # DBOS requires a host; the socket in the query takes precedence
    async with await MemberProcess.start(__name__, url, ready_timeout_s=TIMEOUT_S):
        client = DBOSClient(system_database_url=url)

        async def send(is_named: bool, directory: str, tenant: str, sent_at: float) -> None:
            queue, partition = (PARTITIONED, {"queue_partition_key": tenant}) if is_named else (SHARED, {})
            options = {"workflow_name": "deliver", "queue_name": queue, **partition}
            await client.enqueue_async(options, queue, directory, tenant, sent_at)

        try:
            yield send
        finally:
            client.destroy()


def _deliver(queue: str, directory: str, tenant: str, sent_at: float) -> None:
    for seconds in waits_of_job(directory, tenant, sent_at):
        time.sleep(seconds)
    _job_ended_at[queue] = time.monotonic()


async def _poll_busy_queues() -> None:
    """A short `polling_interval_sec` would do the same, but also take CPU time from the rounds of other systems."""
    announce()
    parent = asyncio.ensure_future(parent_gone())
    while not parent.done():
        await asyncio.sleep(POLL_S)
        for queue, ended_at in _job_ended_at.items():
            if time.monotonic() - ended_at < BUSY_S:
                DBOS.wake_queue(queue)


def main() -> None:
    DBOS(config={"name": "tenants", "system_database_url": sys.argv[1], "log_level": "ERROR"})
    DBOS.workflow(name="deliver")(_deliver)
    DBOS.launch()
    try:
        DBOS.register_queue(SHARED, worker_concurrency=SLOTS)
        DBOS.register_queue(PARTITIONED, worker_concurrency=SLOTS, partition_worker_concurrency=SLOTS)
        asyncio.run(_poll_busy_queues())
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main()
