"""LogThrottle: a rate limit for log events. The current time is an argument, in seconds from any origin."""

import math


class LogThrottle:
    """Passes `count_max` events per `interval_s`, and counts the rest.

    An interval starts with the first event after the previous interval. A clock that goes backwards is tolerated.
    """

    __slots__ = ("_ends_at", "_passed", "_suppressed", "count_max", "interval_s")

    def __init__(self, count_max: int, interval_s: float) -> None:
        self.count_max = count_max
        self.interval_s = interval_s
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
