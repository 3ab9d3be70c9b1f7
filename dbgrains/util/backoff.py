"""Exponential backoff, and the restart limit of actors and members. Time and randomness are arguments."""

from dataclasses import dataclass
from typing import Final

START_PAUSE_FIRST_S: Final = 0.001


START_PAUSE_MAX_S: Final = 0.5
"""With this limit, ten failed starts take about a second, so the default policy of ten in ten seconds still applies."""


def backoff_s(attempt: int, *, first_s: float, max_s: float, jitter: float = 0.0, random: float = 0.0) -> float:
    """The delay after failed attempt number `attempt`, counting from 0.

    It starts at `first_s`, doubles with each attempt, and never exceeds `max_s`. `jitter` is the fraction of it that is
    randomized with `random`, both from 0 to 1, so that callers do not retry in lockstep. With a jitter of 0.5, the
    result is between half and all of the delay.
    """
    if attempt >= 64 or first_s >= max_s:  # also keeps 2 ** attempt from overflowing
        delay = max_s
    else:
        delay = min(max_s, first_s * 2.0**attempt)
    return delay * (1.0 - jitter * random)


def pause_before_start_s(failed_starts: int) -> float:
    """The delay before restarting an actor after this many consecutive failed starts.

    Without it, a policy with unlimited restarts would spin forever within one event-loop iteration.
    """
    return backoff_s(failed_starts - 1, first_s=START_PAUSE_FIRST_S, max_s=START_PAUSE_MAX_S)


@dataclass(frozen=True, slots=True)
class Failures:
    """The times of an actor's failures, oldest first."""

    times: tuple[float, ...] = ()

    def and_at(self, now: float) -> Failures:
        return Failures((*self.times, now))

    def since(self, start: float) -> Failures:
        return Failures(tuple(t for t in self.times if t >= start))

    def __len__(self) -> int:
        return len(self.times)


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """At most `retries_max` restarts within any `window_s`. None means no limit."""

    retries_max: int | None = 10
    window_s: float | None = 10.0

    def after_failure(self, failures: Failures, now: float) -> tuple[bool, Failures]:
        """Decide whether to restart after a failure at `now`. Also returns the failures within the window."""
        if self.retries_max is None:
            return True, Failures()
        remembered = failures.and_at(now)
        if self.window_s is not None:
            remembered = remembered.since(now - self.window_s)
        return len(remembered) <= self.retries_max, remembered
