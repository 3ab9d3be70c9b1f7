"""A resettable timer on the actor system's timer wheel, for the deadlines of remote requests."""

import asyncio
from collections.abc import Callable
from math import inf

from dbgrains.util.clock import SWEEP_S
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.actor.timer_wheel import Bucket
lazy from dbgrains.errors import DbgrainsError


class DeadlineTimer:
    """Calls `callback(now)` at the time `at`.

    The timer wheel is cheap, but up to two ticks late. That is too late here: the caller's own timeout would
    fire first and report "may have run", although this side knows that the request has not started. So the timer leaves
    the wheel two ticks early, and waits out the rest on the event loop. Most timers are cancelled long before that.
    """

    __slots__ = ("_bucket", "_callback", "_handle", "_system", "at")

    def __init__(self, system: ActorSystem, callback: Callable[[float], None]) -> None:
        self.at = inf
        self._system = system
        self._callback = callback
        self._bucket: Bucket | None = None
        self._handle: asyncio.TimerHandle | None = None

    def set(self, at: float) -> None:
        if self.at < inf:
            self.cancel()
        self.at = at
        self._bucket = self._system.pending.add(self, max(at - 2 * SWEEP_S, self._system.now()))

    def cancel(self) -> None:
        if self._bucket is not None:
            self._bucket.pop(self, None)
        if self._handle is not None:
            self._handle.cancel()
        self.at, self._bucket, self._handle = inf, None, None

    def expire(self) -> None:
        self._handle = self._system.loop.call_later(self.at - self._system.now(), self._fire)

    def fail(self, error: DbgrainsError) -> None:
        """The system is stopping, and fails its callers itself."""
        self.cancel()

    def _fire(self) -> None:
        now = max(self.at, self._system.now())  # the event loop may round the delay down
        self.cancel()
        self._callback(now)
