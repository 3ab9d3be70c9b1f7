"""SystemBase: the part of an `ActorSystem` that knows no actors. Futures, wait queues and time budgets use only it."""

import asyncio
import time
from collections.abc import Callable
from functools import cached_property
from threading import RLock
from typing import Any

from dbgrains.actor.pid import PID
from dbgrains.actor.process_registry import ProcessRegistry
from dbgrains.actor.scheduler.turn_context import StartContext
from dbgrains.actor.scheduler.workers import WorkerPool
from dbgrains.actor.timer_wheel import PendingFutures
from dbgrains.util.clock import Clock, CoarseClock, SystemClock


class SystemBase:
    """The event loop of an actor system, with its clocks, workers and timer wheel, and its addressable processes."""

    __slots__ = ("__dict__", "__weakref__", "coarse", "home", "workers")  # `ActorSystem` says why

    def __init__(self, clock: Clock | None, registry: ProcessRegistry) -> None:
        self.clock: Clock = clock or SystemClock()
        self.stopwatch: Callable[[], float] = time.perf_counter if type(self.clock) is SystemClock else self.clock.now
        """Measures time slices. It does not advance in virtual time, so that simulations do not depend on CPU speed."""
        self.coarse = CoarseClock(self)  # pyright: ignore[reportArgumentType]  it takes `now` for a method
        self.home: Any = RLock()
        """A lock that the event loop's thread holds, except in `call_off_loop`. Turns run inline only for its holder;
        others must call `ActorSystem.check_loop`.

        Every call tests `_is_owned()`, which is four times as fast as comparing `get_ident()`.
        """
        self.home.acquire()
        self.start_context = StartContext()
        self.workers = WorkerPool(self.coarse, self.stopwatch, self.start_context, self.loop_ended)
        self.pending = PendingFutures(self.coarse, lambda: self.loop)
        self.registry = registry

    @cached_property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which this system runs."""
        self._bind_to_this_thread()
        return asyncio.get_running_loop()

    @cached_property
    def now(self) -> Callable[[], float]:
        """`system.now()` is a faster form of `clock.now()`."""
        return self.loop.time if type(self.clock) is SystemClock else self.clock.now

    def _bind_to_this_thread(self) -> None:
        """Make the current thread the one in which turns may run inline."""
        if not self.home._is_owned():
            self.home = RLock()
            self.home.acquire()

    def call_off_loop(self, function: Callable[[], None]) -> None:
        """Call `function`, which runs another event loop in this thread, and so must pass `check_loop` like others."""
        home = self.home
        if not home._is_owned():
            function()
            return
        home.release()
        try:
            function()
        finally:
            home.acquire()

    def loop_ended(self) -> None:
        """Called if the event loop ends before shutdown. Makes the next call go through `check_loop`."""
        self.home = RLock()  # no thread holds the new lock, so every `_is_owned()` test fails

    def pid_of(self, id: str) -> PID:
        """Return the PID of the local process with this id."""
        return PID(self.registry.address, id, self.registry.member_id)

    def _move_to_running_loop(self) -> None:
        """Move to the current event loop, and drop everything that was waiting on the previous one."""
        self.__dict__.pop("now", None)
        self.loop = asyncio.get_running_loop()
        self._bind_to_this_thread()
        self.workers.move(self.loop)
        self.pending = PendingFutures(self.coarse, lambda: self.loop)
