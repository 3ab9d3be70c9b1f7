"""A member whose jobs log their attempts: python -m tests.multiprocess.jobs.group_member URL LOG"""

import asyncio
import os
import sys
import time
from pathlib import Path

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, run
from dbgrains.testing.member_process import announce, parent_gone


def log(event: str, job: str) -> None:
    with Path(sys.argv[2]).open("a") as file:
        file.write(f"{time.monotonic()} {os.getpid()} {event} {job}\n")


class Endpoint(Grain):
    async def deliver(self, seconds: float) -> None:
        log("start", self.context.identity)
        try:
            await asyncio.sleep(seconds)
        finally:
            log("end", self.context.identity)


def webhooks(url, *, client=False):
    config = ClusterConfig(lease=LeaseConfig.fast(), request_timeout_s=30)
    database = {"redis" if url.startswith("redis") else "postgres": url}
    return Cluster("webhooks", kinds=[] if client else [Endpoint], config=config, client=client, **database)


async def serve(_):
    announce()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(webhooks(sys.argv[1]), until=serve))
