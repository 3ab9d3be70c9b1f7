"""The last tick of a countdown is slow, so more are due when it deactivates its grain."""

import asyncio

from dbgrains import Grain
from tests.released.programs._one_member import run


class Auction(Grain):
    is_open = False

    async def open(self) -> None:
        self.is_open = True
        self.context.timers.send_repeatedly(1, self.context.self, "tick")

    async def on_receive(self, message: object) -> None:
        if self.is_open:
            print(await asyncio.sleep(3.5, "charged"))
            self.context.deactivate()


async def main(cluster):
    await cluster.grain(Auction, "vase").open()
    await asyncio.sleep(30)


run(main, Auction)
