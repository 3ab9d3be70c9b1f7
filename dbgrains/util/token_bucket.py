"""TokenBucket: a rate limit with bursts. The current time is an argument, in seconds from any origin."""

import math


class TokenBucket:
    """Holds up to `burst` tokens, gains `rate_per_s` tokens per second, and starts full.

    A clock that goes backwards is tolerated.
    """

    __slots__ = ("_at", "_tokens", "burst", "rate_per_s")

    def __init__(self, rate_per_s: float, burst: int) -> None:
        self.rate_per_s = rate_per_s
        self.burst = burst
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
