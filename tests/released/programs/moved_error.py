"""A waiting run has caught an error whose class then moves to another module."""

import asyncio

from dbgrains import Cluster, Grain, GrainError, workflow
from dbgrains.testing import virtual_clock


class DeclinedError(GrainError, keep_class=True):
    code = "declined"


class Order(Grain):
    async def charge(self) -> None:
        raise DeclinedError

    @workflow
    async def fulfil(self) -> str:
        try:
            await self.charge()
        except DeclinedError:
            await workflow.wait("paid")
        return "by invoice"


async def main():
    async with Cluster("shop", kinds=[Order]) as cluster:
        DeclinedError.__module__ = "wallets"
        run = await cluster.grain(Order, "a").fulfil.start()
        await asyncio.sleep(1800)  # the run is deactivated, so the signal replays it
        DeclinedError.__module__ = "errors"
        await asyncio.gather(run.signal("paid"), return_exceptions=True)
        print(*await asyncio.gather(run.result(), return_exceptions=True))


virtual_clock.run(main())
