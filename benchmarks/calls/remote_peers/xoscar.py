"""The counters in xoscar: actors of a pool in another process."""

import asyncio
import gc
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop
import xoscar

from benchmarks.calls.remote_peers import COUNTERS, Increment
from benchmarks.fixtures.gc_threshold import THRESHOLD
from dbgrains.testing.member_process import announce, parent_gone


class Counter(xoscar.Actor):
    def __init__(self) -> None:
        super().__init__()
        self.value = 0

    async def increment(self) -> int:
        await asyncio.sleep(0)
        self.value += 1
        return self.value


@asynccontextmanager
async def connect(port: int) -> AsyncIterator[Increment]:
    address = f"127.0.0.1:{port}"
    counters = [await xoscar.actor_ref(address=address, uid=str(number)) for number in range(COUNTERS)]

    async def increment(number: int) -> object:
        return await counters[number].increment()

    yield increment


async def main() -> None:
    address = f"127.0.0.1:{sys.argv[1]}"
    async with await xoscar.create_actor_pool(address, n_process=0):
        for number in range(COUNTERS):
            await xoscar.create_actor(Counter, address=address, uid=str(number))
        announce()
        await parent_gone()


if __name__ == "__main__":
    gc.set_threshold(*THRESHOLD)
    uvloop.run(main())
