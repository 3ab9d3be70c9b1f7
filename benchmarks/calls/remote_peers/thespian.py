"""The counters in thespian, whose actors are processes: one is called, over its transport by UDP."""

import asyncio
import gc
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from thespian.actors import Actor, ActorSystem

from benchmarks.calls.remote_peers import Increment
from benchmarks.fixtures.gc_threshold import THRESHOLD
from dbgrains.testing.member_process import announce, parent_gone

# Use loopback like the other libraries. By default, thespian looks for the route to a public address.
os.environ["THESPIAN_BASE_IPADDR"] = "127.0.0.1"


class Counter(Actor):
    def __init__(self) -> None:
        super().__init__()
        self.value = 0

    def receiveMessage(self, message: object, sender: object) -> None:  # noqa: N802
        if isinstance(message, int):
            self.value += message
            self.send(sender, self.value)


@asynccontextmanager
async def connect(port: int) -> AsyncIterator[Increment]:
    system = ActorSystem("multiprocUDPBase", {"Admin Port": port})
    counter = system.createActor(Counter)

    async def increment(number: int) -> object:
        return system.ask(counter, 1, 10.0)

    yield increment


async def main() -> None:
    system = ActorSystem("multiprocUDPBase", {"Admin Port": int(sys.argv[1])})
    end = asyncio.ensure_future(parent_gone())
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, end.cancel)  # or its processes survive
    announce()
    try:
        await asyncio.wait([end])
    finally:
        system.shutdown()


if __name__ == "__main__":
    gc.set_threshold(*THRESHOLD)
    asyncio.run(main())
