"""Rate limiters for log events and activations. The current time is an argument, in seconds from any origin."""

from __future__ import annotations

import math
from collections.abc import Mapping

from dbgrains.config import ActivationBudgetConfig, check_count, check_positive


class LogThrottle:
    """Throttle that lets `count_max` events per `interval_s` through, so that a storm of equal log lines becomes a few.

    An interval begins with the first event after the last interval. Time that goes backwards counts as standing still.
    """

    __slots__ = ("_ends_at", "_passed", "_suppressed", "count_max", "interval_s")

    def __init__(self, count_max: int, interval_s: float) -> None:
        self.count_max = check_count("throttle.count_max", count_max, minimum=0)
        self.interval_s = check_positive("throttle.interval_s", interval_s)
        self._ends_at = -math.inf
        self._passed = 0
        self._suppressed = 0

    def admit(self, now: float) -> int | None:
        """None if the event is suppressed; otherwise the number of events that were suppressed since the last one that
        passed."""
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
        """Number of events that were suppressed since the last one that passed."""
        return self._suppressed


class TokenBucket:
    """Bucket of at most `burst` tokens that gains `rate_per_s` tokens a second; it starts full.

    Time that goes backwards counts as standing still.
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
        """Time until `take(count)` succeeds if no other caller takes tokens; infinity if `count` exceeds the burst.

        A millisecond is added, so that a caller that comes back then does not meet a rounding error.
        """
        if count > self.burst:
            return math.inf
        self._fill(now)
        missing = count - self._tokens
        return missing / self.rate_per_s + 0.001 if missing > 0 else 0.0

    def _fill(self, now: float) -> None:
        if now > self._at:
            # The first call sets the clock: an infinite past would give infinite tokens, but the bucket is full then.
            self._tokens = min(float(self.burst), self._tokens + (now - self._at) * self.rate_per_s)
            self._at = now


def budget_of(config: ActivationBudgetConfig) -> TokenBucket:
    """Budget of one kind on one member after another member was lost: a token for each activation.

    All grains of a lost member are called on the others at once. Grains that live there already must be answered
    meanwhile, so new activations begin at a steady pace. Each kind has its own budget, so a kind with very many grains
    does not hold up the others.
    """
    return TokenBucket(config.rate_per_s, config.burst)


def by_demand(demand: Mapping[str, int]) -> list[str]:
    """Identities in the order in which they begin, from the number of requests that wait for each.

    The identity with the most waiting requests is first; of equal ones the one that came first.
    """
    return sorted(demand, key=demand.__getitem__, reverse=True)
