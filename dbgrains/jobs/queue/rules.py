"""Decides what follows a successful, failed or late reminder call.

    outcome                            next
    ---------------------------------  ----------------------------------------------------------------
    the method returned                the next due time; the reminder is deleted after the last one
    it failed, with attempts left      a retry with exponential backoff
    it failed its last attempt         a recurring reminder gives up that due time, or with missed="all" retries it
    likewise, without a later time     marked as failed, until it is set again or retried by an operator
    it raised NonRetryableError        marked as failed
    it could not be called             a retry with backoff, which does not use up an attempt
    a job's attempt was lost           a retry with backoff; failed after `attempts` losses in a row
    later due times have passed too    missed="once" skips them; "all" calls for up to LATE_MAX in a row
    late, with missed="skip"           no call; the next due time in the future
    the next due time is unknown       no call; the computation is retried with backoff, without a limit

This module has no I/O, clock or randomness: `now_us` and random numbers are arguments. Timestamps are microseconds
since 1970 on the database's clock. `Plan` and `Progress` are stored as JSON.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from dbgrains.errors import (
    ActivationFailedError,
    ActorFailedError,
    ConfigError,
    DbgrainsError,
    MessageError,
    Outcome,
    RequestTimeoutError,
)
from dbgrains.errors.full_database import is_database_full
from dbgrains.jobs.reminders.schedule import NEVER_US, SECOND_US, Cron, Every, Schedule
from dbgrains.util.backoff import backoff_s

JobStatus = Literal["pending", "failed"]
"""The status of a stored job: `"pending"` (due later or running) or `"failed"`."""

Missed = Literal["once", "all", "skip"]
"""The policy for due times that passed while no call was possible."""

ATTEMPTS: Final = 20
"""The default number of attempts. They span about seven hours, which outlasts most outages."""

ATTEMPTS_MAX: Final = 1000

LOSSES_MIN: Final = 3
"""A job with fewer attempts still fails only after this many lost ones: a crash usually has another cause."""

LATE_MAX: Final = 100
"""Consecutive late calls with missed="all". The reminder then skips to the present."""

SKIPPED_AFTER_S: Final = 60.0
"""With missed="skip", a call that is later than this is skipped. It is longer than the failover of a member."""

PAUSE_MIN_S: Final = 1.0

PAUSE_MAX_S: Final = 3600.0

ERROR_LENGTH_MAX: Final = 500


class JobOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The arguments of `outbox.options`."""

    key: str = ""
    attempts: int = ATTEMPTS
    timeout_s: float = 0.0
    """0 for no limit."""
    on_failure: StoredCall | None = None
    number: str = ""
    """Set when a job with a key is stored. It distinguishes the jobs that have used that key."""
    group: str = ""
    urgent: bool = False
    concurrency: int | None = None
    per_second: float | None = None


class Successor(msgspec.Struct, frozen=True):
    """The job that a running job has stored under its own key. It takes over the entry when that job succeeds."""

    plan: Plan
    progress: Progress
    due_us: int


class StoredCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """The call of a job: a method of any grain, with its arguments."""

    grain: str
    """The receiver, in `key_form`."""
    method: str
    arguments: bytes = b""
    """The arguments in their wire format."""
    parameters: tuple[str, ...] = ()
    """Names of the method's parameters when the call was stored."""
    options: JobOptions | None = None


class Expiry(msgspec.Struct, frozen=True):
    """Lets a queue delete an ended run without activating it: see `workflows/runs/expiry`."""

    at_us: int
    """Repeats the job's due time, which an operator can change."""
    token: int
    """The fencing token of the write that has stored the job."""
    version: int
    """The version of the run's state after that write."""


class Plan(msgspec.Struct, frozen=True, omit_defaults=True):
    """The definition of a reminder or job. A reminder with another plan replaces the one of the same name."""

    method: str
    """For a job, the receiver and the method joined by a dot, which no method's name can contain."""
    every_us: int = 0
    cron: str = ""
    zone: str = "UTC"
    until_us: int = 0
    """The latest possible due time; 0 for no limit."""
    times: int = 0
    """The number of due times; 0 for no limit."""
    missed: Missed = "once"
    attempts: int = ATTEMPTS
    call: StoredCall | None = None
    """Set for a job; None for a reminder."""
    successor: Successor | None = None
    is_expiry: bool = False
    """True for the job that deletes an ended run."""
    expiry: Expiry | None = None
    """Set if that job needs no call, as long as the run is unchanged."""

    @property
    def on_failure(self) -> StoredCall | None:
        return None if self.call is None or self.call.options is None else self.call.options.on_failure

    def as_text(self) -> str:
        """JSON, as it is stored. Equal plans give equal strings."""
        return msgspec.json.encode(self).decode()

    @property
    def schedule(self) -> Schedule | None:
        """The schedule of a recurring reminder; otherwise None."""
        return _schedule(self.every_us, self.cron, self.zone)


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The mutable part of a reminder or job: its counters, its last error and its headers."""

    done: int = 0
    """Due times that have been handled."""
    failures: int = 0
    """Failed attempts at the current due time."""
    pauses: int = 0
    """Backoffs at the current due time, after failures and after calls that could not be sent."""
    late: int = 0
    """Consecutive late calls."""
    error: str = ""
    """The reason for the latest backoff."""
    retry_us: int = 0
    """The end of that backoff. Only operators read it."""
    failed: bool = False
    """True if no attempt is left."""
    called: bool = False
    """True if the call succeeded, but the next due time is not computed yet. This member may lack the time zone."""
    stays: bool = False
    """True if the entry is retained after its last call, so that setting it in `on_started` does not restart it."""
    over: bool = False
    """True if no due time is left."""
    headers: dict[str, str] = {}
    """The headers of each call: the context of the code that set the reminder, such as its trace."""
    waiting: dict[str, str | int] | None = None
    """This and `steps` mark a job that is half-way through its steps: see `stepped_jobs`."""
    running: bool = False
    """True if an attempt of a job has written this entry, and has no outcome yet: see `outbox.attempts`."""
    losses: int = 0
    """Consecutive attempts that ended without an outcome."""
    steps: int = 0
    standby: bool = False
    """True for a job that resumes work in progress after a crash. Work that ends in time replaces it."""

    def restarted(self) -> Progress:
        """This progress with all attempts left."""
        return replace(self, failures=0, pauses=0, losses=0, error="", retry_us=0, failed=False)

    def at_next(self, done: int, *, late: int = 0) -> Progress:
        """The initial progress for the next due time."""
        return Progress(done=done, late=late, headers=self.headers, stays=self.stays)

    def as_text(self) -> str:
        return msgspec.json.encode(self).decode()


STANDBY: Final = Progress(standby=True).as_text()
"""The progress of a new standby job. `Reminders.pass_time` waits for its work, as for a call in flight."""


@dataclass(frozen=True, slots=True)
class Next:
    """Schedule the call for `due_us` to start at `at_us`."""

    due_us: int
    at_us: int
    progress: Progress


@dataclass(frozen=True, slots=True)
class KeepAsFailed:
    """Retain the reminder as failed, and stop calling it."""

    progress: Progress


@dataclass(frozen=True, slots=True)
class Over:
    """Delete the reminder: it has no further due time."""


type Step = Next | KeepAsFailed | Over


def is_job(plan: str) -> bool:
    """For a plan as it is stored. Inside a JSON string, the quotes would be escaped."""
    return '"call":{' in plan


def is_skipped(plan: Plan, progress: Progress, due_us: int, now_us: int) -> bool:
    """True if missed="skip" skips this due time."""
    return plan.missed == "skip" and not progress.pauses and now_us - due_us > SKIPPED_AFTER_S * SECOND_US


def is_tracked(plan: Plan, progress: Progress, *, is_recovered: bool) -> bool:
    """True if a job's attempt must record its start, so that a crash is counted.

    `is_recovered`: the job was due before its queue was activated. The first attempt of a job with the default
    `attempts` saves the writes, so such a job can be lost once more than its limit.
    """
    is_retry = progress.running or progress.pauses > 0
    return plan.call is not None and (is_recovered or is_retry or plan.attempts != ATTEMPTS)


def is_unchanged(plan: Plan, progress: Progress, due_us: int, first_us: int | None, *, is_starting: bool) -> bool:
    """True if setting a reminder again with the same plan leaves it unchanged.

    `first_us` is the `at` argument, if given. `is_starting`: the grain sets the reminder during its activation.
    """
    if progress.over or progress.failed:
        return progress.over and is_starting
    return first_us is None or not plan.every_us or (first_us - due_us) % plan.every_us == 0


def after_success(plan: Plan, progress: Progress, due_us: int, now_us: int) -> Step:
    """Return what follows a successful call, or a retry of computing the next due time."""
    done = progress.done if progress.called else progress.done + 1  # a retried computation has counted its call
    if plan.times and done >= plan.times:
        return _after_last_occurrence(progress.at_next(done), due_us)
    if plan.missed == "all" and progress.late < LATE_MAX:
        step = _next_occurrence(plan, progress, done=done, due_us=due_us, after_us=due_us, now_us=now_us)
        if isinstance(step, Next) and step.due_us <= now_us and not step.progress.called:
            return Next(step.due_us, step.at_us, progress.at_next(done, late=progress.late + 1))
        return step
    return _next_occurrence(plan, progress, done=done, due_us=due_us, after_us=now_us, now_us=now_us)


def skipped_due_times(plan: Plan, progress: Progress, due_us: int, now_us: int) -> Iterator[int]:
    """The passed due times after `due_us` that missed="all" would call if it had no limit."""
    while True:
        step = after_success(plan, replace(progress, late=0), due_us, now_us)
        if not isinstance(step, Next) or not due_us < step.due_us <= now_us:
            return
        due_us, progress = step.due_us, step.progress
        yield due_us


def after_skip(plan: Plan, progress: Progress, due_us: int, now_us: int) -> Step:
    """Continue with the first due time that is not too late."""
    too_late_us = now_us - round(SKIPPED_AFTER_S * SECOND_US)
    return _next_occurrence(plan, progress, done=progress.done, due_us=due_us, after_us=too_late_us, now_us=now_us)


def counts_as_attempt(error: BaseException) -> bool:
    """True if the method failed or timed out. False if the grain was not reached, or its member crashed."""
    if not isinstance(error, DbgrainsError) or is_database_full(error):
        return False
    if isinstance(error, RequestTimeoutError):
        return error.outcome is Outcome.MAY_HAVE_RUN
    has_failed = isinstance(error, ActorFailedError | ActivationFailedError | MessageError)
    return has_failed or error.outcome in (Outcome.RAN, Outcome.REJECTED)


def may_still_run(error: BaseException) -> bool:
    """True if the request timed out, but its turn may be running. A retry then joins that turn: `sending.key_of`."""
    return isinstance(error, RequestTimeoutError) and error.outcome is Outcome.MAY_HAVE_RUN


def after_failure(
    plan: Plan,
    progress: Progress,
    due_us: int,
    now_us: int,
    error: str,
    *,
    has_run: bool,
    random: float,
    is_final: bool = False,
) -> Next | KeepAsFailed:
    """Return what follows an error. `has_run`: the method failed, or may have. `is_final`: it must not be retried.

    Every error lengthens the backoff (`pauses`). Only a call that has run uses up an attempt (`failures`). Such a call
    has an outcome, so it also ends a series of attempts that were lost in crashes (`losses`).
    """
    failures = progress.failures + 1 if has_run else progress.failures
    failed = has_run and (is_final or failures >= plan.attempts)
    if failed and not is_final and (plan.every_us or plan.cron):
        step = after_success(plan, progress, due_us, now_us)
        if plan.missed == "all":  # every due time matters, as in billing
            failed = False
        elif isinstance(step, Next) and not step.progress.over:
            return step
    message = _storable_message(error)
    following = replace(progress, failures=failures, pauses=progress.pauses + 1, error=message, failed=failed)
    if has_run:
        following = replace(following, running=False, losses=0)
    if failed and plan.on_failure is not None:
        # The job stays queued, so that the queue's next read stores its `on_failure` handler. The handler's name
        # includes `due_us`, so a job that is retried and fails again gets a new handler.
        return Next(due_us=now_us, at_us=now_us, progress=following)
    if failed:
        return KeepAsFailed(following)
    return Next(due_us=due_us, at_us=now_us + _backoff_us(progress.pauses, random), progress=following)


def after_loss(plan: Plan, progress: Progress, due_us: int, now_us: int, random: float) -> Next:
    """Return the retry of a job whose attempt was lost. Its progress is `failed` if the job must fail instead."""
    losses, limit = progress.losses + 1, max(plan.attempts, LOSSES_MIN)
    error = (
        f"attempt {losses} of {limit} was lost: its member crashed, stopped, or lost its lease or its database. Check "
        "whether the job exhausts the memory or blocks the event loop"
    )
    following = replace(
        progress, running=False, losses=losses, pauses=progress.pauses + 1, error=error, failed=losses >= limit
    )
    return Next(due_us, now_us + _backoff_us(progress.losses, random), following)


def _backoff_us(count: int, random: float) -> int:
    return round(backoff_s(count, first_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S, jitter=0.25, random=random) * SECOND_US)


def due_after_step_back(plan: Plan, progress: Progress, due_us: int, now_us: int) -> int:
    """Return the due time of a reminder after the clock was set back, which may have made it far too late.

    A recurring reminder resumes within one period. A due time that was just called is not repeated. A timestamp that
    the application gave is unchanged.
    """
    if progress.over:
        return due_us
    if plan.every_us and progress.done:
        too_late_us = max(0, due_us - now_us - plan.every_us)
        periods = (too_late_us + plan.every_us - 1) // plan.every_us  # rounded up
        return due_us - periods * plan.every_us
    if plan.cron:
        with suppress(ConfigError):  # this member lacks the time zone
            cron = Cron(plan.cron, plan.zone)
            first_us = cron.next(0, now_us)
            second_us = None if first_us is None else cron.next(0, first_us)
            if first_us is not None and second_us is not None and due_us > second_us:
                return first_us
    return due_us


def _storable_message(error: object) -> str:
    """A truncated error message. Lone surrogates are escaped, because they cannot be stored."""
    return str(error)[:ERROR_LENGTH_MAX].encode(errors="backslashreplace").decode()[:ERROR_LENGTH_MAX]


def _next_occurrence(plan: Plan, progress: Progress, *, done: int, due_us: int, after_us: int, now_us: int) -> Step:
    """Schedule the first due time after both `due_us` and `after_us`. `done` counts the due times handled so far.

    The computation can fail, as on a member that lacks the time zone. The entry then keeps its due time, and is marked
    as `called`: its retries only repeat the computation, possibly on another member, and do not call the grain again.
    """
    try:
        schedule = plan.schedule
        following_us = None if schedule is None else schedule.next(due_us, after_us)
    except Exception as error:  # noqa: BLE001 - no error may stop the reminder silently
        # Before the first such failure, `pauses` has counted the retries of the call. The backoff starts again.
        earlier_failures = progress.pauses if progress.called else 0
        delay_s = backoff_s(earlier_failures, first_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S, jitter=0.0, random=0.0)
        retry = progress.at_next(done, late=progress.late)
        retry = replace(retry, pauses=earlier_failures + 1, error=_storable_message(error), called=True)
        return Next(due_us, now_us + round(delay_s * SECOND_US), retry)
    if following_us is None or (plan.until_us and following_us > plan.until_us):
        return _after_last_occurrence(progress.at_next(done), due_us)
    return Next(following_us, following_us, progress.at_next(done))


def _after_last_occurrence(progress: Progress, due_us: int) -> Step:
    return Next(due_us, NEVER_US, replace(progress, over=True)) if progress.stays else Over()


@lru_cache(maxsize=4096)
def _schedule(every_us: int, cron: str, zone: str) -> Schedule | None:
    """The schedule of a plan. Cached, because members parse the same few expressions repeatedly."""
    if cron:
        return Cron(cron, zone)
    return Every(every_us) if every_us else None
