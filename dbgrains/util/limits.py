"""Limits: how often and how fast something may happen.

    backoff_s       pause before the next attempt
    RestartPolicy   whether an actor that failed may be started again
    LogThrottle     lets the first events of each interval through and counts the rest
    TokenBucket     limits a rate, permits bursts, and says when to come back
    Breaker         refuses calls to a server that has just failed, and tries it now and then
    next_slice      how much work to do before the event loop gets its turn
    budget_of       how fast a member starts the grains of a lost member

All are plain counters and functions: `now` is an argument, in seconds from any start.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from dbgrains.config import ActivationBudgetConfig, check_count, check_positive

START_PAUSE_FIRST_S: Final = 0.001

START_PAUSE_MAX_S: Final = 0.5
"""Longest pause. Ten attempts take a second, so the default policy, ten in ten seconds, still gives up."""

SLICE_S: Final = 0.005
"""Time that a slice of work may take: the event loop does nothing else meanwhile."""

SWEEP_S: Final = 0.05
"""Time between two searches for waits whose time is over."""

COUNT_MIN: Final = 16

COUNT_MAX: Final = 4_096

COUNT_FIRST: Final = 512


def backoff_s(attempt: int, *, first_s: float, max_s: float, jitter: float, random: float) -> float:
    """Pause before attempt number `attempt + 1`, where attempt 0 is the first that failed.

    The pause doubles, because a fault that survived ten attempts will probably survive the next. It has a maximum,
    because callers wait for the end of the fault. It is random, so that callers that wait for the same thing don't come
    back together.

    `first_s` doubles with each attempt up to `max_s`. `jitter` is the part of the pause, 0 to 1, that is random;
    `random` is the random number (0 to 1). With jitter 0.5 the pause is between half and all of it. Never above
    `max_s`.
    """
    if attempt >= 64 or first_s >= max_s:  # also keeps 2 ** attempt in reach of a float
        pause = max_s
    else:
        pause = min(max_s, first_s * 2.0**attempt)
    return pause * (1.0 - jitter * random)


def pause_before_start_s(failed_starts: int) -> float:
    """Pause of an actor that failed to start so many times in a row, before its next attempt.

    A policy without a limit would otherwise try forever in one step of the event loop.
    """
    return backoff_s(failed_starts - 1, first_s=START_PAUSE_FIRST_S, max_s=START_PAUSE_MAX_S, jitter=0.0, random=0.0)


@dataclass(frozen=True, slots=True)
class Failures:
    """Times at which an actor failed; the latest is last."""

    times: tuple[float, ...] = ()

    def and_at(self, now: float) -> Failures:
        return Failures((*self.times, now))

    def since(self, start: float) -> Failures:
        return Failures(tuple(t for t in self.times if t >= start))

    def __len__(self) -> int:
        return len(self.times)


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """Limit of restarts: at most `retries_max` within any `window_s`; None means no limit."""

    retries_max: int | None = 10
    window_s: float | None = 10.0

    def after_failure(self, failures: Failures, now: float) -> tuple[bool, Failures]:
        """Decide whether to restart after a failure at `now`. Returns that, and the failures to remember.

        Failures that have left the window are forgotten, so the memory stays small.
        """
        if self.retries_max is None:
            return True, Failures()
        remembered = failures.and_at(now)
        if self.window_s is not None:
            remembered = remembered.since(now - self.window_s)
        return len(remembered) <= self.retries_max, remembered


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

    def __repr__(self) -> str:
        return f"LogThrottle({self.count_max} per {self.interval_s:g} s, suppressed={self._suppressed})"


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

    def __repr__(self) -> str:
        return f"TokenBucket({self.rate_per_s:g} per s, burst={self.burst}, tokens={self._tokens:.3g})"


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerConfig:
    """Limits of a `Breaker`: when to stop calling a server, and how often to try it."""

    failures_max: int = 2
    """Failures in a row until calls fail at once. One failure may be a single bad connection."""

    pause_min_s: float = 0.1
    pause_max_s: float = 1.0
    """Longest pause between two attempts; pauses double with each failure. It limits how late a recovery is noticed."""


@dataclass(frozen=True, slots=True)
class Breaker:
    """Circuit breaker: whether to call a server that has failed. Each event returns a new value.

    A server that is away costs each caller a whole deadline to find out. After a few failures in a row the breaker lets
    calls fail at once, and lets one through now and then to see whether the server is back.
    """

    config: BreakerConfig = BreakerConfig()
    failures: int = 0
    silent_until: float = -math.inf

    def admit(self, now: float) -> tuple[Breaker, float]:
        """The breaker after a caller asked, and how long that caller must not call the server (0: go ahead).

        While the server is away one caller per pause goes ahead; its result decides.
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
        """True if the server counts as away."""
        return self.failures >= self.config.failures_max

    def _pause_s(self, failures: int) -> float:
        doublings = min(max(failures - self.config.failures_max, 0), 16)
        return min(self.config.pause_min_s * 2.0**doublings, self.config.pause_max_s)


def next_slice(count: int, done: int, took_s: float, slice_s: float = SLICE_S) -> int:
    """Size of the next slice of work, after one of at most `count` pieces of which `done` took `took_s`.

    A slice should take `slice_s`, a few milliseconds. The cost of a piece is not known before, and differs by a factor
    of a thousand. So after a slice that took too long the next one is smaller, and after a full one that was quick it
    is larger.
    """
    if took_s > slice_s:
        return max(COUNT_MIN, min(count, int(done * slice_s / took_s)))
    if done < count:
        return count
    return min(COUNT_MAX, 2 * count if 2 * took_s <= slice_s else int(count * slice_s / took_s))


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
