"""Data other than state that 0.2.0 stores: python -m tests.multiprocess.extensions.versioning.stored_work REDIS_URL

An index entry, an outbox call, and retained messages. The process leaves before the call is due.
"""

import asyncio
import sys
from datetime import timedelta

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, Topics
from tests.released.class_options import NOT_TRANSACTIONAL


class Invoice(Grain, **NOT_TRANSACTIONAL):
    status = State(str, default="new", index=True)

    async def be(self, status: str) -> None:
        await self.status.save(status)


def invoices(redis_url: str) -> Cluster:
    topics = Topics(keep={"invoices": timedelta(hours=1)})
    config = ClusterConfig(lease=LeaseConfig.fast(), request_timeout_s=30)
    return Cluster("invoices", kinds=[Invoice], redis=redis_url, extensions=[topics], config=config)


async def main(redis_url: str) -> None:
    async with invoices(redis_url) as cluster:
        await cluster.grain(Invoice, "1").be("open")
        await cluster.grain(Invoice, "2").be("open")
        await cluster.publisher().publish_batch("invoices", ["first", "second"])
        await cluster.outbox.call_later(timedelta(seconds=5), cluster.grain(Invoice, "2").be, "late")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
