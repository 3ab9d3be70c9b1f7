"""A member has a fixed port and no database. Its state is in memory on purpose."""

import asyncio
import socket

from dbgrains import Cluster, Grain, RemoteConfig, State


class Counter(Grain, transactional=True):
    count = State(int, default=0)

    async def add(self) -> int:
        self.count.value += 1
        return self.count.value


async def main():
    with socket.create_server(("127.0.0.1", 0)) as free:
        remote = RemoteConfig(port=free.getsockname()[1])
    async with Cluster("shop", kinds=[Counter], remote=remote) as cluster:
        print([await cluster.grain(Counter, "a", timeout=30).add() for _ in range(2)])


asyncio.run(main())
