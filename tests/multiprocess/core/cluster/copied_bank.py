"""A member whose database is copied. It also runs on 0.10.0: `copied_bank.py redis|postgres URL`."""

import asyncio
import sys

from dbgrains import Cluster, Grain, State, transaction
from dbgrains.config import RemoteConfig


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    @transaction
    async def add(self, cents: int) -> int:
        self.balance.value += cents
        return self.balance.value


def bank(database, url, **options):
    return Cluster("bank", kinds=[Account], remote=RemoteConfig.bind_to_localhost(), **{database: url}, **options)


async def add_to_all(cluster, cents):
    """Return the distinct balances."""
    return set(await asyncio.gather(*(cluster.grain(Account, str(n), timeout=60).add(cents) for n in range(12))))


async def main():
    async with bank(*sys.argv[1:]) as cluster:
        member_id, news = cluster.system.id, []

        async def listen(context):
            if isinstance(context.message, str):
                news.append(context.message)

        await cluster.subscribe("news", listen)
        await add_to_all(cluster, 100)
        sys.stdout.write(f"{cluster.system.address}\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)
        assert cluster.system.id == member_id, "it was evicted"
        assert news == ["original"], news


if __name__ == "__main__":
    asyncio.run(main())
