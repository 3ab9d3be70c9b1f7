"""A model takes 96% of a container of 8 GB. Small grains that keep an attribute fit into the rest."""

import asyncio
import io
import sys
from unittest.mock import patch

import structlog

from dbgrains import Cluster, Grain, State

GB = 2**30
SESSIONS = 1500
CGROUP = {
    "/proc/self/cgroup": "0::/\n",
    "/sys/fs/cgroup/memory.max": f"{8 * GB}\n",
    "/sys/fs/cgroup/memory.current": f"{int(7.7 * GB)}\n",
    "/sys/fs/cgroup/memory.stat": f"anon {int(7.7 * GB)}\nfile 0\nactive_file 0\ninactive_file 0\n",
}
real_open = io.open


def open_in_container(file, mode="r", *args, **kwargs):
    if (text := CGROUP.get(str(file))) is None:
        return real_open(file, mode, *args, **kwargs)
    return io.BytesIO(text.encode()) if "b" in mode else io.StringIO(text)


class Session(Grain):
    user = State(str, default="")
    visits = 0

    async def visit(self) -> int:
        self.visits += 1
        return self.visits


async def main():
    async with Cluster("shop", kinds=[Session]) as cluster:
        for _ in range(2):
            visits = []
            for number in range(SESSIONS):
                visits.append(await cluster.grain(Session, str(number), timeout=45).visit())
                await asyncio.sleep(0.001)  # visitors arrive over a few seconds
    print(visits.count(2), "sessions have counted both visits")


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with patch("io.open", open_in_container), patch("builtins.open", open_in_container):
    asyncio.run(main())
