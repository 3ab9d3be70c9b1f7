"""A circuit breaker: fails calls to an unavailable server fast, and probes the server with backoff."""

import math
from dataclasses import dataclass, replace

from dbgrains.util.backoff import backoff_s


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerConfig:
    """When a `Breaker` opens, and how often it probes the server."""

    failures_max: int = 2
    """Consecutive failures that open the breaker. A single failure may be just one bad connection."""

    pause_min_s: float = 0.1
    pause_max_s: float = 1.0
    """The longest backoff between probes. It limits how late a recovery is noticed."""


@dataclass(frozen=True, slots=True)
class Breaker:
    """An immutable circuit breaker. Each event returns the next state.

    Without it, every caller would need a full timeout to find out that the server is down.
    """

    config: BreakerConfig = BreakerConfig()
    failures: int = 0
    silent_until: float = -math.inf
    """The time before which an open breaker lets no probe through."""

    def admit(self, now: float) -> tuple[Breaker, float]:
        """Return the next state, and how long the caller must wait before calling the server. 0 means now.

        While the breaker is open, one caller per backoff interval is let through as a probe.
        """
        if self.failures < self.config.failures_max:
            return self, 0.0
        if now < self.silent_until:
            return self, self.silent_until - now
        return replace(self, silent_until=now + self._pause_s(self.failures)), 0.0

    def succeeded(self) -> Breaker:
        return self if self.failures == 0 else Breaker(self.config)

    def failed(self, now: float) -> Breaker:
        failures = self.failures + 1
        return replace(self, failures=failures, silent_until=now + self._pause_s(failures))

    @property
    def is_open(self) -> bool:
        """True if the server is considered unavailable."""
        return self.failures >= self.config.failures_max

    def _pause_s(self, failures: int) -> float:
        failures_while_open = max(failures - self.config.failures_max, 0)
        return backoff_s(failures_while_open, first_s=self.config.pause_min_s, max_s=self.config.pause_max_s)
