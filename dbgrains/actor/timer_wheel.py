"""PendingFutures: the timer wheel that enforces deadlines.

One event-loop timer per request would cost more than the request itself. Waits are therefore grouped by deadline into
buckets of 50 ms, and a sweep every 50 ms expires the buckets that are due. A wait can thus expire up to 100 ms late.
Only a timeout below 50 ms gets its own timer. The sweep stops when nothing is pending, so an idle process has no timer.
"""

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Final, Protocol

from dbgrains.errors import DbgrainsError, RequestCancelledError, RequestTimeoutError
from dbgrains.util.clock import SWEEP_S, CoarseClock

TICKS_PER_S: Final = 1 / SWEEP_S

EXPIRED_PER_STEP: Final = 256
"""Most waits to expire in one event-loop iteration. Thousands of calls can share a deadline."""


class Expiring(Protocol):
    """An entry of the timer wheel. If it completes early, it removes itself from its bucket."""

    def expire(self) -> None:
        """Called when the deadline has passed."""

    def fail(self, error: DbgrainsError) -> None:
        """Called when the system shuts down."""


type Bucket = dict[Expiring, None]
"""Waits that expire together. A dict, because set order depends on addresses and simulations must be deterministic."""


class PendingFutures:
    """The timer wheel of one actor system."""

    def __init__(self, coarse: CoarseClock, loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        self._coarse, self._loop = coarse, loop
        self.buckets: dict[int, Bucket] = {}
        """By the first tick after their deadlines, so that no wait expires early. A tick lasts `SWEEP_S`."""
        self._swept = 0
        """The last tick whose bucket has expired completely."""
        self._handle: asyncio.Handle | None = None

    def add(self, wait: Expiring, deadline: float) -> Bucket:
        """Expire `wait` at `deadline`. If it completes earlier, remove it from the returned bucket."""
        bucket = self.buckets.get(int(deadline * TICKS_PER_S) + 1)
        if bucket is None:
            bucket = self.open_bucket(deadline)
        bucket[wait] = None
        return bucket

    def open_bucket(self, deadline: float) -> Bucket:
        """Create the bucket for `deadline`, and start the sweep if it is not running."""
        if self._handle is None:
            self._coarse.refresh()
            self._swept = int(self._coarse.now * TICKS_PER_S)
            self._handle = self._loop().call_later(SWEEP_S, self._sweep)
        bucket = self.buckets[int(deadline * TICKS_PER_S) + 1] = {}
        return bucket

    def cancel_all(self, reason: str) -> None:
        """Fail all pending waits at shutdown."""
        buckets, self.buckets = self.buckets, {}
        for bucket in buckets.values():
            for future in list(bucket):
                future.fail(RequestCancelledError(f"no response: {reason}", outcome=RequestTimeoutError.outcome))
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _sweep(self) -> None:
        """Expire the buckets that are due, oldest first, and schedule the next sweep if any bucket remains."""
        self._coarse.refresh()
        now_tick = int(self._coarse.now * TICKS_PER_S)
        left = EXPIRED_PER_STEP
        while self._swept < now_tick:
            due = self.buckets.get(self._swept + 1, {})
            for future in list(islice(due, left)):
                due.pop(future, None)
                future.expire()
                left -= 1
            if due:  # `EXPIRED_PER_STEP` is reached, so continue with this bucket in the next iteration
                self._handle = self._loop().call_soon(self._sweep)
                return
            self._swept += 1
            self.buckets.pop(self._swept, None)
        self._handle = self._loop().call_later(SWEEP_S, self._sweep) if self.buckets else None

    def __len__(self) -> int:
        return sum(len(bucket) for bucket in self.buckets.values())
