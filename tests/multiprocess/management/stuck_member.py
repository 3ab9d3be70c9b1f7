"""A member process with a grain that never answers.

python -m tests.multiprocess.management.stuck_member --redis URL --node a
"""

import argparse
import asyncio
import sys
from dataclasses import replace

from dbgrains import Cluster, ClusterConfig, Grain, RemoteConfig, State, run
from dbgrains.testing.member_process import announce, parent_gone


class Store(Grain):
    async def take(self) -> None:
        await asyncio.Event().wait()  # blocks forever


class Order(Grain, transactional=False):
    note = State(str, default="")

    async def pay(self, store: str) -> None:
        await self.note.save("<img src=x onerror=alert(1)> two teas")
        await self.context.grain(Store, store, timeout=250).take()


def stuck_shop(redis_url: str, *, node: str | None = None, client: bool = False) -> Cluster:
    """The cluster object of each process. No member is blocked for being slow: these tests are not about that."""
    return Cluster(
        "shop",
        kinds=[] if client else [Order, Store],
        redis=redis_url,
        client=client,
        remote=RemoteConfig(keepalive_timeout_s=20.0),
        config=replace(ClusterConfig.for_wan(), node_name=node),
    )


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--redis", required=True)
    parser.add_argument("--node", required=True)
    options = parser.parse_args()

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.system.id)
        await parent_gone()

    return run(stuck_shop(options.redis, node=options.node), until=until)


if __name__ == "__main__":
    sys.exit(main())
