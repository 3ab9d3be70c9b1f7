"""The counters in casty: virtual actors whose state is written with each call, which it cannot leave out."""

import gc
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import uvloop
from casty import ActorSystem, Askable, Client, Cluster, Context, actor

from benchmarks.calls.remote_peers import COUNTERS, Increment
from benchmarks.fixtures.gc_threshold import THRESHOLD
from dbgrains.testing.member_process import announce, parent_gone


@dataclass(frozen=True)
class Add(Askable[int]):
    amount: int


@actor(initial=0)
async def counter(ctx: Context[int, Add]) -> None:
    async for message in ctx.inbox:
        await ctx.state.set(ctx.state.value + message.amount)
        message.reply_to.tell(ctx.state.value)


@asynccontextmanager
async def connect(port: int) -> AsyncIterator[Increment]:
    async with Client(seeds=(f"127.0.0.1:{port}",)) as client:
        counters = [client.ref(counter, str(number)) for number in range(COUNTERS)]

        async def increment(number: int) -> object:
            reference = counters[number] if number < COUNTERS else client.ref(counter, str(number))
            return await reference.ask(Add(1))

        yield increment


async def main() -> None:
    address = f"127.0.0.1:{sys.argv[1]}"
    async with ActorSystem(cluster=Cluster(bind=address, advertise=address, seeds=())):
        announce()
        await parent_gone()


if __name__ == "__main__":
    gc.set_threshold(*THRESHOLD)
    uvloop.run(main())
