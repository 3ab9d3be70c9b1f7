"""A member that logs each reminder to a file: python -m tests.multiprocess.jobs.reminders.member ..."""

import argparse
import asyncio
import os
import sys
import time
from datetime import UTC, datetime, timedelta
from functools import cache

import structlog

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, run, transaction
from dbgrains.testing.member_process import announce, parent_gone

LOG = "DBGRAINS_TEST_REMINDER_LOG"
"""Variable with the path of the file. Each line: identity, name, due time, process, and the times of begin and end."""


class Alarm(Grain, transactional=False):
    """Has several reminders, which come `times` times, every `every_s`."""

    counted = State(int, default=0)
    """Calls that were acknowledged together with this number."""

    async def begin(self, dues: list[float], every_s: float, times: int, *, counts: bool) -> None:
        ring, every = self.ring_and_count if counts else self.ring, timedelta(seconds=every_s)
        for number, due in enumerate(dues):
            at = datetime.fromtimestamp(due, UTC)
            await self.reminders.set(str(number), ring, at=at, every=every, times=times, missed="all")

    async def ring(self, due: datetime) -> None:
        began = time.time()
        await asyncio.sleep(0.002)
        _note(self.context.identity, due, began)

    async def ring_and_count(self, due: datetime) -> None:
        _note(self.context.identity, due, time.time())  # first, because an acknowledged call is not redelivered
        async with transaction(self):
            self.counted.value += 1
            await self.reminders.acknowledge()

    async def count(self) -> int:
        return self.counted.value


def _note(identity: str, due: datetime, began: float) -> None:
    # One short write: lines of several processes don't mix.
    os.write(_log(), f"{identity} {due.timestamp():.6f} {began:.6f} {time.time():.6f}\n".encode())


@cache
def _log() -> int:
    return os.open(os.environ[LOG], os.O_WRONLY | os.O_APPEND)


def cluster_of(url: str, *, lease: str, client: bool = False) -> Cluster:
    """The cluster object of each process."""
    config = ClusterConfig(lease=LeaseConfig.fast() if lease == "fast" else LeaseConfig())
    return Cluster("alarms", kinds=[] if client else [Alarm], redis=url, client=client, config=config)


def main() -> int:
    """The command line."""
    structlog.configure()  # the tests read what is logged
    parser = argparse.ArgumentParser()
    parser.add_argument("--redis", required=True)
    parser.add_argument("--lease", required=True)

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id)
        await parent_gone()

    options = parser.parse_args()
    return run(cluster_of(options.redis, lease=options.lease), until=until)


if __name__ == "__main__":
    sys.exit(main())
