"""Clocks of a process, behind one small class, so that a simulation can use its own.

- `now` orders deadlines and timers. It is the time of the event loop.
- `boottime` also counts while the machine is suspended. Only leases use it: a laptop that slept for an hour has lost
  its leases.
- `wall` is the time of day. Nothing that must be correct depends on it.

`CoarseClock` is a copy of `now` that costs nothing to read.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

SHORTEST_TIMER_S: Final = 0.001
"""Shortest time for a timer that waits for a moment of `boottime`. The loop has another clock: what is left may be less
than a float can add to its time, and the timer would end again and again at the same moment."""

SWEEP_S: Final = 0.05
"""Resolution of request deadlines: the interval at which the timer wheel expires waits."""

BOOT_CLOCK: Final = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
"""The name in `time` of the clock that runs during sleep. `time.monotonic` stops then, on Linux and on macOS."""


class Clock(Protocol):
    """Source of time for a system, in seconds. `now` and `boottime` count from an arbitrary start."""

    def now(self) -> float:
        """Time of the event loop."""

    def boottime(self) -> float:
        """Time since boot, suspension included. Safe to call between any two instructions."""

    def wall(self) -> float:
        """Seconds since 1970."""


class SystemClock:
    """Real clocks. `now` needs a running event loop."""

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    wall = staticmethod(time.time)

    processor = staticmethod(time.thread_time)
    """Processor time of the calling thread. Clocks of simulations need not have it."""

    # Called twice in each turn of a grain, so there is no Python function around it.
    boottime = staticmethod(
        partial(time.clock_gettime, getattr(time, BOOT_CLOCK)) if hasattr(time, BOOT_CLOCK) else time.monotonic
    )


class TimeSource(Protocol):
    """Part of a clock, or of an actor system, that `CoarseClock` copies."""

    @property
    def now(self) -> Callable[[], float]: ...


class CoarseClock:
    """Copy of `Clock.now`, as of the last `refresh`; 0.0 before the first.

    Good enough to find idle actors, and free to read. Refresh it before you need an exact time. While a system belongs
    to a cluster, it is at most a tenth of a second old, unless the event loop is late.
    """

    __slots__ = ("_clock", "now")

    def __init__(self, clock: TimeSource) -> None:
        self._clock = clock
        self.now = 0.0

    def refresh(self) -> float:
        self.now = self._clock.now()
        return self.now
