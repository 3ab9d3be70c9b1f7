"""A call that can wait sees all earlier topic messages, although a page polls the grain or the first ones are slow."""

import asyncio
import sys

import structlog

from dbgrains import Cluster, Grain
from dbgrains.testing import virtual_clock


class Day(Grain):
    sales = 0

    async def on_receive(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)
        self.sales += 1

    async def count(self) -> int:
        return self.sales


async def close_days(cluster):
    for name, durations, timeout in (("polled", [0.1] * 40, 60), ("cold", [0.5] * 11 + [0.01] * 49, 10)):
        day = cluster.grain(Day, name, timeout=timeout)
        await day.count()
        await cluster.subscribe(name, day)
        await cluster.publisher().publish_batch(name, durations)
        await asyncio.sleep(0.1)
        closing = asyncio.ensure_future(day.count())
        await asyncio.sleep(0.1)
        if name == "polled":
            await asyncio.gather(cluster.grain(Day, name, timeout=1).count(), return_exceptions=True)
        print(name, await closing, "of", len(durations))


async def main():
    async with Cluster("shop", kinds=[Day]) as cluster:
        await close_days(cluster)


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
virtual_clock.run(main())
