"""A grain that counts with `save_later`, on a member whose writes can be delayed or rejected."""

import sys

import structlog

from dbgrains import ClusterConfig, Grain, State, readonly
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.testing import MemorySite, cluster_of, virtual_clock


def run(main, kind, before_write):
    async def on_request(verb):
        if verb == "write":
            await before_write()

    async def start():
        database = MemoryDatabase(virtual_clock.VirtualClock().wall)
        async with cluster_of(1, kinds=[kind], site=MemorySite(database), config=ClusterConfig()) as fixture:
            database.on_request = on_request
            await main(fixture.members[0])
            database.on_request = None

    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    virtual_clock.run(start())


class Page(Grain):
    views = State(int, default=0)

    async def view(self, within: float) -> int:
        self.views.value += 1
        self.views.save_later(within=within)
        return self.views.value

    @readonly
    async def peek(self) -> int:
        return self.views.value

    async def count(self) -> int:
        return self.views.value
