"""A grain is six slow ticks behind when it cancels its timer or deactivates. A call with time to spare follows."""

import asyncio
from collections import Counter

from dbgrains import Grain
from tests.released.programs._one_member import run

ticks = Counter()


class Meter(Grain):
    async def measure(self) -> None:
        timer = self.context.timers.send_repeatedly(1, self.context.self, "tick")
        await asyncio.sleep(6.5)
        if self.context.identity == "cancel":
            timer.cancel()
        else:
            self.context.deactivate()

    async def on_receive(self, message: object) -> None:
        await asyncio.sleep(1.2)
        ticks[self.context.identity] += 1

    async def ping(self) -> None:
        pass


async def main(cluster):
    for how in ("cancel", "deactivate"):
        meter = cluster.grain(Meter, how, timeout=10)
        await meter.measure()
        await meter.ping()
        await asyncio.sleep(10)
        print(how, ticks[how])


run(main, Meter)
