"""Clocks for tests in virtual time, and for those that rely on the order of timestamps."""

import asyncio

from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.testing import until
from dbgrains.testing.virtual_clock import EPOCH_S


class VirtualClock:
    """An `ActorSystem` clock that reads the virtual time of the running loop.

    `rate` and `offset_s` add drift and skew to `boottime`, to simulate separate machines.
    """

    def __init__(self, *, rate: float = 1.0, offset_s: float = 0.0) -> None:
        self.rate = rate
        self.offset_s = offset_s

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def boottime(self) -> float:
        return asyncio.get_running_loop().time() * self.rate + self.offset_s

    def wall(self) -> float:
        return EPOCH_S + asyncio.get_running_loop().time()


async def next_tick(cluster):
    """Wait until the clock of the cluster's jobs and runs has advanced. In memory on uvloop, it counts milliseconds."""
    store = REMINDERS.for_system(cluster.system).store
    before = store.now_us
    await until(lambda: store.now_us > before)
