"""The counters in lapinbeam: named actors of a node, which another node connects to."""

import asyncio
import gc
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvloop
from lapinbeam import Node, Supervisor, actor, current_message

from benchmarks.calls.remote_peers import COUNTERS, Increment
from benchmarks.fixtures.gc_threshold import THRESHOLD
from dbgrains.testing.member_process import announce, parent_gone
from dbgrains.testing.redis_server import free_port


class Counter:
    def __init__(self) -> None:
        self.value = 0

    async def receive(self, amount: int) -> None:
        await asyncio.sleep(0)
        self.value += amount
        await current_message().reply(self.value)


@asynccontextmanager
async def connect(port: int) -> AsyncIterator[Increment]:
    peer = f"counts@127.0.0.1:{port}"
    async with Node(f"calls@127.0.0.1:{free_port()}") as node:
        await node.connect_peer(peer)
        counters = [node.get_remote_actor(peer, str(number)) for number in range(COUNTERS)]

        async def increment(number: int) -> object:
            return await counters[number].ask(1)

        yield increment


async def main() -> None:
    async with Node(f"counts@127.0.0.1:{sys.argv[1]}"):
        supervisor = Supervisor()
        for number in range(COUNTERS):
            supervisor.spawn(actor(name=str(number))(type("Counter", (Counter,), {})))
        announce()
        await parent_gone()


if __name__ == "__main__":
    gc.set_threshold(*THRESHOLD)
    uvloop.run(main())
