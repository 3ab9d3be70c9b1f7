"""Rate limiters for log events and activations. The current time is an argument, in seconds from any origin."""

from __future__ import annotations

import heapq
import itertools
import math

from dbgrains.config import ActivationBudgetConfig, check_count, check_positive


class LogThrottle:
    """Passes `count_max` events per `interval_s`, and counts the rest.

    An interval starts with the first event after the previous interval. A clock that goes backwards is tolerated.
    """

    __slots__ = ("_ends_at", "_passed", "_suppressed", "count_max", "interval_s")

    def __init__(self, count_max: int, interval_s: float) -> None:
        self.count_max = check_count("throttle.count_max", count_max, minimum=0)
        self.interval_s = check_positive("throttle.interval_s", interval_s)
        self._ends_at = -math.inf
        self._passed = 0
        self._suppressed = 0

    def admit(self, now: float) -> int | None:
        """Return None if the event is suppressed. Otherwise return and reset the count of suppressed events."""
        if now >= self._ends_at:
            self._ends_at = now + self.interval_s
            self._passed = 0
        if self._passed >= self.count_max:
            self._suppressed += 1
            return None
        self._passed += 1
        suppressed, self._suppressed = self._suppressed, 0
        return suppressed

    @property
    def suppressed(self) -> int:
        """The number of events that were suppressed since the last one passed."""
        return self._suppressed


class TokenBucket:
    """Holds up to `burst` tokens, gains `rate_per_s` tokens per second, and starts full.

    A clock that goes backwards is tolerated.
    """

    __slots__ = ("_at", "_tokens", "burst", "rate_per_s")

    def __init__(self, rate_per_s: float, burst: int) -> None:
        self.rate_per_s = check_positive("throttle.rate_per_s", rate_per_s)
        self.burst = check_count("throttle.burst", burst)
        self._tokens = float(burst)
        self._at = -math.inf

    def take(self, now: float, count: int = 1) -> bool:
        """Take `count` tokens, or none if there are fewer. Returns whether they were taken."""
        self._fill(now)
        if self._tokens < count:
            return False
        self._tokens -= count
        return True

    def wait_s(self, now: float, count: int = 1) -> float:
        """The time until `take(count)` can succeed, or infinity if `count` exceeds the burst.

        It includes an extra millisecond, so that rounding cannot make the next `take` fail.
        """
        if count > self.burst:
            return math.inf
        self._fill(now)
        missing = count - self._tokens
        return missing / self.rate_per_s + 0.001 if missing > 0 else 0.0

    def _fill(self, now: float) -> None:
        if now > self._at:
            # On the first call the elapsed time is infinite, which `min` turns into a full bucket.
            self._tokens = min(float(self.burst), self._tokens + (now - self._at) * self.rate_per_s)
            self._at = now


def budget_of(config: ActivationBudgetConfig) -> TokenBucket:
    """The rate limit for activating one kind on one member after another member has failed.

    All grains of the failed member are called at the same time, and the grains that already run here must stay
    responsive. Each kind has its own limit, so that a large kind does not delay the others.
    """
    return TokenBucket(config.rate_per_s, config.burst)


class DemandQueue[T]:
    """Items by identity, those with the highest demand first. Among equals, the first to reach that demand is first.

    When demand rises, the heap gets another entry for the identity. The entries left behind are skipped later.
    """

    __slots__ = ("_arrivals", "_heap", "items")

    def __init__(self) -> None:
        self.items: dict[str, T] = {}
        self._heap: list[tuple[int, int, str]] = []
        self._arrivals = itertools.count()

    def put(self, identity: str, item: T, demand: int) -> None:
        """Add an item, or raise its demand."""
        self.items[identity] = item
        heapq.heappush(self._heap, (-demand, next(self._arrivals), identity))

    def first(self) -> T | None:
        """The item with the highest demand, which stays in the queue. None if the queue is empty."""
        while self._heap:
            _, _, identity = self._heap[0]
            if identity in self.items:
                return self.items[identity]
            heapq.heappop(self._heap)
        return None

    def remove(self, identity: str) -> None:
        del self.items[identity]
