"""A few hundred grains keep their attributes in a container that is 97% full."""

import asyncio
import sys
from pathlib import Path
from unittest.mock import patch

import structlog

from dbgrains import Cluster, Grain, State

MEMINFO = f"MemTotal: {512 * 1024} kB\nMemAvailable: {14 * 1024} kB\n"
read_text = Path.read_text


def read_in_container(path, *arguments, **options):
    return MEMINFO if path == Path("/proc/meminfo") else read_text(path, *arguments, **options)


class Device(Grain):
    name = State(str, default="")
    readings = 0

    async def report(self) -> int:
        self.readings += 1
        return self.readings


async def main():
    async with Cluster("fleet", kinds=[Device]) as cluster:
        for _ in range(2):
            readings = set()
            for number in range(400):
                readings.add(await cluster.grain(Device, str(number)).report())
                await asyncio.sleep(0.002)  # the member checks its memory only in real time
            print(readings)


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with patch.object(Path, "read_text", read_in_container):
    asyncio.run(main())
