"""A member with orders that are found by their states.

python -m tests.multiprocess.state.indexed_orders REDIS_URL [DSN]
"""

import sys

from dbgrains import Cluster, Grain, PostgresStateStore, RemoteConfig, State, run, transaction
from dbgrains.testing.member_process import announce, parent_gone


class Order(Grain, listed=True, transactional=False):
    status = State(str, default="", index=True)
    number = State(int, default=0, index=True)

    async def be(self, status: str, number: int) -> None:
        async with transaction(self):
            self.status.value, self.number.value = status, number

    async def count(self) -> None:
        await self.number.save(self.number.value + 1)

    async def go(self) -> None:
        await self.forget()

    async def has(self) -> tuple[str, int]:
        return self.status.value, self.number.value


def shop(redis_url: str, postgres_dsn: str = "", *, client: bool = False) -> Cluster:
    return Cluster(
        "shop",
        redis=redis_url,
        kinds=[] if client else [Order],
        client=client,
        remote=RemoteConfig.bind_to_localhost(),
        extensions=[PostgresStateStore(postgres_dsn)] if postgres_dsn else [],
    )


async def _until(_: Cluster) -> None:
    announce()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(shop(*sys.argv[1:]), until=_until))
