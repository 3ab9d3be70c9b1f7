"""Grains that fill `activations_max` exactly keep their attributes."""

import asyncio

from dbgrains import Cluster, ClusterConfig, Grain, State
from dbgrains.testing import virtual_clock

DEVICES = 1200


class Device(Grain):
    name = State(str, default="")
    readings = 0

    async def report(self) -> int:
        self.readings += 1
        return self.readings


async def main():
    async with Cluster("fleet", kinds=[Device], config=ClusterConfig(activations_max=DEVICES)) as cluster:
        for _ in range(2):
            readings = set()
            for number in range(DEVICES):
                readings.add(await cluster.grain(Device, str(number)).report())
                await asyncio.sleep(0.01)
            print(readings)


virtual_clock.run(main())
