"""A member that hosts wallets, on this release or the previous one, and `Bank`, which runs such members."""

import asyncio
import json
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random

from dbgrains import Cluster, ClusterConfig, run
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from tests.support import wallets
from tests.support.waiting import until

PATIENCE_S = 120.0


def cluster_of(database: dict[str, str], **options) -> Cluster:
    config = ClusterConfig(rejoin_window_s=10.0)  # by default, a member that is evicted this often would exit
    return Cluster("wallets", config=config, **database, **options)


class Bank:
    """Member processes, and a client in this process."""

    def __init__(self, database: dict[str, str], client: Cluster, stack: AsyncExitStack, routes) -> None:
        self.database, self.client, self._stack = database, client, stack
        self.members: dict[str, MemberProcess] = {}
        self.payers = wallets.Payers(client, routes=routes)

    async def deploy(self, node: str, *, environment=None, kinds=("Wallet", "Auditor", "Calendar", "Teller")) -> None:
        """Start a member, after its predecessor has left. `environment` selects a release."""
        if node in self.members:
            await self.members[node].terminate()
        self.members[node] = await MemberProcess.start(
            __name__, json.dumps(self.database), *kinds, environment=environment, ready_timeout_s=PATIENCE_S
        )
        self._stack.push_async_exit(self.members[node])
        await until(lambda: self.lists(node), PATIENCE_S)

    def id_of(self, node: str) -> str:
        return self.members[node].announcement["member_id"]

    def lists(self, node: str) -> bool:
        return any(member.id == self.id_of(node) for member in self.client.members)

    @asynccontextmanager
    async def under_load(self, seed: int):
        """The books must be exact afterwards."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.payers.run(Random(seed), pause_s=0.01))
            await self.progress()
            yield
            self.payers.close()
        assert await self.payers.settled_violations(PATIENCE_S) == []

    async def progress(self) -> None:
        """Wait for further payments and audits."""
        payers = self.payers
        paid, audits = payers.paid, payers.audits
        await until(lambda: payers.paid >= paid + 50 and payers.audits >= audits + 10, PATIENCE_S)


@asynccontextmanager
async def a_bank(database: dict[str, str], routes=wallets.ALL_ROUTES):
    """`database` has the arguments of `Cluster`."""
    async with cluster_of(database, client=True) as client, AsyncExitStack() as stack:
        yield Bank(database, client, stack, routes)


async def serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    database, *kinds = sys.argv[1:]
    sys.exit(run(cluster_of(json.loads(database), kinds=[getattr(wallets, name) for name in kinds]), until=serve))
