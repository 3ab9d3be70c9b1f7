"""The counters in dbgrains: typed grains, found by a Redis that the counting process brings along."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop

from benchmarks.calls.remote_peers import COUNTERS, Increment
from benchmarks.fixtures.counter import SavingCounter
from dbgrains import Cluster, Grain
from dbgrains.testing.member_process import announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis


class Counter(Grain):
    def __init__(self) -> None:
        self.value = 0

    async def increment(self) -> int:
        await asyncio.sleep(0)
        self.value += 1
        return self.value


@asynccontextmanager
async def connect(port: int, kind: type[Counter | SavingCounter] = Counter) -> AsyncIterator[Increment]:
    async with Cluster("peers", kinds=[kind], redis=f"redis://127.0.0.1:{port}", client=True) as cluster:
        counters = [cluster.grain(kind, str(number)) for number in range(COUNTERS)]

        async def increment(number: int) -> object:
            counter = counters[number] if number < COUNTERS else cluster.grain(kind, str(number))
            return await counter.increment()

        yield increment


async def main(kind: type[Counter | SavingCounter] = Counter) -> None:
    redis = EmbeddedRedis(port=int(sys.argv[1]), skip_quarantine=True)
    async with redis, Cluster("peers", kinds=[kind], redis=redis.url):
        announce()
        await parent_gone()


if __name__ == "__main__":
    uvloop.run(main())
