"""A member for the upgrade tests of jobs: python -m tests.multiprocess.jobs.job_member store|serve REDIS_URL

It also runs on 0.2.0. `store` leaves behind a job that has recorded one of its two steps.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

import dbgrains
from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, run
from tests.multiprocess.support.announce import announce_and_stay

RELEASE = "new" if hasattr(dbgrains, "NonRetryableError") else "old"

HAS_FAILED = asyncio.Event()


async def charge() -> str:
    return f"charged by {RELEASE}"


async def ship() -> str:
    if RELEASE == "old":
        HAS_FAILED.set()
        raise ConnectionError("the carrier is down")
    return f"shipped by {RELEASE}"


class Parcel(Grain):
    steps = State(list[str], default_factory=list)

    async def send(self) -> None:
        await self.steps.save([await self.outbox.step("charge", charge), await self.outbox.step("ship", ship)])

    async def results(self) -> list[str]:
        return self.steps.value


def parcels(redis_url: str, kinds: Sequence[type[Grain]] = (Parcel,)) -> Cluster:
    config = ClusterConfig(lease=LeaseConfig.fast(), request_timeout_s=30)
    return Cluster("parcels", kinds=kinds, redis=redis_url, config=config)


async def store(redis_url: str) -> None:
    async with parcels(redis_url) as cluster:
        await cluster.outbox.call(cluster.grain(Parcel, "1").send)
        await HAS_FAILED.wait()


if __name__ == "__main__":
    command, url = sys.argv[1:]
    sys.exit(asyncio.run(store(url)) if command == "store" else run(parcels(url), until=announce_and_stay))
