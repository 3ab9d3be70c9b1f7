"""Exponential backoff, and the restart limit of actors and members. Time and randomness are arguments."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

START_PAUSE_FIRST_S: Final = 0.001


START_PAUSE_MAX_S: Final = 0.5
"""Longest pause. Ten attempts take a second, so the default policy, ten in ten seconds, still gives up."""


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
