"""The clocks of a process, behind an interface that a simulation can replace.

- `now` is the event loop's time, for deadlines and timers.
- `boottime` keeps running while the machine is suspended. Leases use it, so that they expire during sleep.
- `wall` is the time of day. Correctness never depends on it.

`CoarseClock` caches `now` for hot paths.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

SHORTEST_TIMER_S: Final = 0.001
"""The minimum delay for a timer that waits for a `boottime` value.

The event loop uses another clock. A tiny remainder could vanish in float addition, and the timer would spin.
"""

SWEEP_S: Final = 0.05
"""Resolution of request deadlines: the interval at which the timer wheel expires waits."""

BOOT_CLOCK: Final = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
"""The `time` clock that runs during sleep. `time.monotonic` stops then, on both Linux and macOS."""


class Clock(Protocol):
    """A source of time, in seconds. `now` and `boottime` have arbitrary origins."""

    def now(self) -> float:
        """The event loop's time."""

    def boottime(self) -> float:
        """The time since boot, including suspension. Must be safe to call at any point."""

    def wall(self) -> float:
        """The Unix time."""


class SystemClock:
    """The real clocks. `now` needs a running event loop."""

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    wall = staticmethod(time.time)

    processor = staticmethod(time.thread_time)
    """The CPU time of the calling thread. Optional in simulated clocks."""

    # A partial instead of a Python function, because every grain turn calls it twice.
    boottime = staticmethod(
        partial(time.clock_gettime, getattr(time, BOOT_CLOCK)) if hasattr(time, BOOT_CLOCK) else time.monotonic
    )


class TimeSource(Protocol):
    """A clock or an actor system."""

    @property
    def now(self) -> Callable[[], float]: ...


class CoarseClock:
    """The value of `Clock.now` at the last `refresh`, or 0.0 before the first.

    It is free to read, and precise enough for idle times. In a cluster it is at most 0.1 s old, unless the event loop
    is blocked.
    """

    __slots__ = ("_clock", "now")

    def __init__(self, clock: TimeSource) -> None:
        self._clock = clock
        self.now = 0.0

    def refresh(self) -> float:
        self.now = self._clock.now()
        return self.now
