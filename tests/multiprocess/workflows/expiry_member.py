"""A member whose runs expire, for 0.5.0 and later: python -m tests.multiprocess.workflows.expiry_member DATABASE URL"""

import sys
from datetime import timedelta

from dbgrains import Cluster, ClusterConfig, Grain, run, workflow
from dbgrains.testing.member_process import announce, parent_gone


class Quote(Grain):
    @workflow(keep=timedelta(seconds=4))
    async def price(self) -> str:
        return self.context.identity

    @workflow
    async def read_later(self) -> str:
        child = await self.price.options(key="k").start()
        await workflow.wait("read", bool)
        return await child.result()


def shop(database, url, *, client=False):
    config = ClusterConfig(request_timeout_s=60)
    return Cluster("quotes", kinds=[] if client else [Quote], config=config, client=client, **{database: url})


async def serve(_):
    announce()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(shop(*sys.argv[1:]), until=serve))
