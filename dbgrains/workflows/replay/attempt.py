"""Attempt: one try of a step. The method requests it on its own loop, and the member's event loop runs it."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from dbgrains.errors.bugs import is_bug, is_deliberate
from dbgrains.errors.failure_text import headline_of, traceback_of
from dbgrains.errors.non_retryable import is_non_retryable
from dbgrains.jobs.queue.rules import PAUSE_MAX_S, PAUSE_MIN_S
from dbgrains.serialization.exceptions.recorder import encode_failure
from dbgrains.util.backoff import backoff_s
from dbgrains.workflows.records import FAILING_ATTEMPTS, FAILING_BACKOFF_S, AttemptEnded, AttemptId
lazy from dbgrains.workflows.replay.matching import Signature

TRACEBACK_LENGTH_MAX: Final = 2000


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    attempts: int
    interval_s: float | None = None
    """The delay after each failed attempt. None for exponential backoff."""


NO_RETRIES: Final = RetryPolicy(attempts=1)


class Action(Protocol):
    """The work of a step: a `FunctionStep` or a `CallStep`."""

    @property
    def signature(self) -> Signature: ...

    async def run(self, attempt: Attempt) -> AttemptEnded:
        """Make one attempt, on the member's event loop. Failures are returned."""
        ...


@dataclass(slots=True, kw_only=True)
class Attempt:
    id: AttemptId
    action: Action
    call_id: str
    """A hexadecimal hash of the run, and of the step's name and count."""
    failures: int
    """The earlier attempts that have raised."""
    uncounted_failures: int = 0
    """The `failures` that use up no attempts: those before a `retry(failed=True)`, and one for each `retry()`."""
    started_us: int
    may_have_run: bool
    """True if an earlier execution has started it."""
    last_error: str = ""
    """Set by a call while it is being resent."""
    report_failing: Callable[[], None] = lambda: None
    """Invoked by a call that has been resent many times."""
    epoch: int | None = None
    """Set by a call whose effect a failover may undo. Its outcome must be stored in this epoch."""

    def done(self, payload: bytes) -> AttemptEnded:
        return AttemptEnded(self.id, "done", payload=payload)

    def failed(self, error: Exception, policy: RetryPolicy) -> AttemptEnded:
        is_final = is_deliberate(error) or is_non_retryable(error)
        if self.failures - self.uncounted_failures + 1 >= policy.attempts or is_final:
            return AttemptEnded(self.id, "failed", headline_of(error), payload=encode_failure(error))
        delay_s = policy.interval_s or self._backoff_s
        is_traced = keeps_failing(self.id, delay_s) and is_bug(error)
        traceback = traceback_of(error)[-TRACEBACK_LENGTH_MAX:] if is_traced else ""
        return AttemptEnded(self.id, "retry", headline_of(error), delay_s, traceback=traceback)

    def unsent(self, error: Exception) -> AttemptEnded:
        return AttemptEnded(self.id, "unsent", headline_of(error), self._backoff_s)

    def withdrawn(self) -> AttemptEnded:
        """The backoff lets a cancellation reach the step, or its run leave memory with no attempt in doubt."""
        return AttemptEnded(self.id, "unsent", "withdrawn while it waited to start", PAUSE_MIN_S)

    def unusable(self, error: Exception, *, has_failed: bool = False) -> AttemptEnded:
        return AttemptEnded(self.id, "unusable", headline_of(error), has_failed=has_failed)

    @property
    def _backoff_s(self) -> float:
        # The hash, scaled to [0, 1), serves as the random number: steps that fail together retry at different times.
        fraction = int(self.call_id, 16) / (1 << 4 * len(self.call_id))
        retries = self.id.attempt - 1 - self.uncounted_failures
        return backoff_s(retries, first_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S, jitter=0.25, random=fraction)


def keeps_failing(attempt: AttemptId, delay_s: float) -> bool:
    return attempt.attempt >= FAILING_ATTEMPTS or delay_s >= FAILING_BACKOFF_S
