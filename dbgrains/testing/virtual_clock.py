"""An event loop that runs in virtual time, so that an hour of timers passes in milliseconds.

    from dbgrains.testing import virtual_clock

    def test_the_lease_expires():
        async def scenario():
            await asyncio.sleep(3600)
        virtual_clock.run(scenario())

Time does not advance while any task is runnable, and jumps to the next timer when none is. Code therefore runs
deterministically, as if on an infinitely fast machine. Threads and sockets are not supported. If every task is blocked
and no timer is left, a DeadlockError lists the blocked tasks.
"""

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any, Final, NoReturn

EPOCH_S = 1_700_000_000.0
"""Unix time at which virtual time starts."""

NEVER: Final = float("inf")

RESOLUTION_S: Final = 1e-9
"""Timers due within this interval run immediately."""


def run[T](story: Coroutine[Any, Any, T], *, start_at: float = 0.0) -> T:
    """Run the coroutine `story` in virtual time and return its result. Cancels leftover tasks, like `asyncio.run`."""
    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(start_at)) as runner:
        return runner.run(story)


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


class RoundLoop(asyncio.BaseEventLoop):
    """Base class of virtual-time event loops. It runs only callbacks and timers, one iteration (round) at a time.

    `run_round` runs everything due by `time()`, and subclasses advance the time. Skipping asyncio's selector, clock and
    debug checks makes thousands of simulated runs affordable. Timers with equal deadlines run in the order in which
    they were scheduled, which asyncio does not guarantee.
    """

    _ready: deque[asyncio.Handle]
    _closed: bool
    _has_virtual_time = True
    """Makes a synchronous step finish in its thread before the loop continues."""

    def __init__(self) -> None:
        super().__init__()
        self._clock_resolution = RESOLUTION_S
        self._timers: list[tuple[float, int, _Timer]] = []
        self._timer_numbers = itertools.count()

    @property
    def wakes_at(self) -> float:
        """Deadline of the earliest timer on this loop's clock, or `NEVER` if there is none."""
        timers = self._timers
        while timers:
            if not timers[0][2]._cancelled:
                return timers[0][0]
            heapq.heappop(timers)
        return NEVER

    def run_round(self) -> None:
        """Run the timers that are due, then all ready callbacks. Callbacks that they add run in the next round."""
        timers, ready = self._timers, self._ready
        now = self.time() + RESOLUTION_S
        while timers and timers[0][0] <= now:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        if self._closed:
            raise RuntimeError("Event loop is closed")
        handle = _Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        if self._closed:
            raise RuntimeError("Event loop is closed")
        timer = _Timer(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._timer_numbers), timer))
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> NoReturn:  # type: ignore[override]
        raise RuntimeError(f"{func!r} needs a thread; there are none in virtual time")

    def close(self) -> None:
        super().close()
        self._timers.clear()

    # Hooks that BaseEventLoop expects from a selector loop:

    def _process_events(self, event_list: list[Any]) -> None:
        """Do nothing: there is no I/O."""

    def _write_to_self(self) -> None:
        """Do nothing: no other thread needs to wake this loop."""


class VirtualEventLoop(RoundLoop):
    """The virtual-time event loop. To run it yourself, use `asyncio.Runner(loop_factory=VirtualEventLoop)`."""

    _stopping: bool

    def __init__(self, start_at: float = 0.0) -> None:
        super().__init__()
        self._virtual_now = start_at

    def time(self) -> float:
        return self._virtual_now

    def pass_time(self, seconds: float) -> None:
        """Advance the clock without running anything, to simulate a paused process or a blocked event loop."""
        self._virtual_now += seconds

    def _run_once(self) -> None:
        """Run one iteration for `run_forever`. If no callback is ready, first jump to the next timer."""
        if not self._ready and not self._stopping:
            wakes_at = self.wakes_at
            if wakes_at == NEVER:
                waiting = "\n  ".join(sorted(repr(task) for task in asyncio.all_tasks(self)))
                raise DeadlockError(f"stuck at {self.time():.6f} s, no timer is left:\n  {waiting or 'no task'}")
            self._virtual_now = max(self._virtual_now, wakes_at)
        self.run_round()


class DeadlockError(RuntimeError):
    """Raised when every task is blocked and no timer is left."""


class _Handle(asyncio.Handle):
    __slots__ = ()

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], loop: RoundLoop, context: Context | None
    ) -> None:
        self._context = copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = None
        self._source_traceback = None


class _Timer(asyncio.TimerHandle):
    __slots__ = ()

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        loop: RoundLoop,
        context: Context | None,
    ) -> None:
        self._context = copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._repr = None
        self._source_traceback = None
        self._when = when
        self._scheduled = False

    def cancel(self) -> None:
        if not self._cancelled:
            self._cancelled = True
            self._callback, self._args = _nothing, ()  # free the arguments before the deadline


def _nothing() -> None:
    """Do nothing. Replaces the callback of a cancelled timer."""
