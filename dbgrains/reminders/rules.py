"""Rules of a reminder: what follows a successful, failed or late call.

    due time came                      next
    ---------------------------------  ----------------------------------------------------------------
    the method ran                     the next due time; the reminder ends after the last one
    it failed, attempts are left       the same due time again, with exponential backoff
    it failed, no attempt is left      kept as failed, until it is set again or retried
    it could not be called             the same due time again, as often as needed: no attempt is counted
    later due times have passed too    missed="once" leaves them out; "all" calls for each, LATE_MAX in a row at most
    late, and missed="skip"            no call; the next due time that is still to come
    the next due time can't be found   no call; retried with backoff, as often as needed

No I/O, clock or randomness: `now_us` and random numbers are arguments. Moments are microseconds since 1970 on the clock
of the database. `Plan` and `Progress` are stored as JSON.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from dbgrains.errors import ConfigError
from dbgrains.reminders.schedule import NEVER_US, SECOND_US, Cron, Every, Schedule
from dbgrains.util.backoff import backoff_s

JobStatus: TypeAlias = Literal["pending", "waiting", "failed"]

Missed: TypeAlias = Literal["once", "all", "skip"]
"""Treatment of due times that passed while no member could call."""

ATTEMPTS: Final = 20
"""Default number of attempts: they take about eleven hours, so that a fault can be fixed in the morning."""

ATTEMPTS_MAX: Final = 1000

LATE_MAX: Final = 100
"""Late due times in a row that missed="all" calls for. After them the reminder skips to the present."""

SKIPPED_AFTER_S: Final = 60.0
"""Delay after which missed="skip" takes a due time for missed. Longer than a fail-over of a member."""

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


class Waiting(msgspec.Struct, frozen=True):
    """The signal and the deadline of a parked job."""

    signal: str
    """Empty for a sleep."""
    until_us: int
    job_version: int
    """The version of the entry that parking replaced. It identifies this suspension."""


class Wakeup(msgspec.Struct, frozen=True):
    """Names a job, and the suspension that a signal has ended."""

    grain: str
    number: str
    job_version: int


class StoredCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """The call of a job: a method of any grain, with its arguments."""

    grain: str
    """The receiver, as `model.identity.key_form` writes it."""
    method: str
    arguments: bytes = b""
    """The bytes that a call has on the wire."""
    parameters: tuple[str, ...] = ()
    """Names of the method's parameters when the call was stored."""
    options: JobOptions | None = None


class Plan(msgspec.Struct, frozen=True, omit_defaults=True):
    """The definition of a reminder or job. A reminder with another plan replaces the one of the same name."""

    method: str
    """For a call of the outbox receiver and method: a name that no method can have. So a member that knows no outbox
    finds no such method, and leaves the call to others."""
    every_us: int = 0
    cron: str = ""
    zone: str = "UTC"
    until_us: int = 0
    """No due time is later; 0 for no end."""
    times: int = 0
    """Number of due times; 0 for no end."""
    missed: Missed = "once"
    attempts: int = ATTEMPTS
    call: StoredCall | None = None
    """The call of the outbox that this is; None for a reminder."""
    wakes: Wakeup | None = None
    """Set if this entry is a wake-up: see `jobs`."""

    @property
    def on_failure(self) -> StoredCall | None:
        return None if self.call is None or self.call.options is None else self.call.options.on_failure

    def as_text(self) -> str:
        """JSON, as it is stored. Equal plans give equal strings."""
        return msgspec.json.encode(self).decode()

    @property
    def schedule(self) -> Schedule | None:
        """The due times after the first; None when there are no others."""
        return _schedule(self.every_us, self.cron, self.zone)


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """Calls and failures of a reminder so far, and what its calls bring along."""

    done: int = 0
    """Due times that were called for."""
    failures: int = 0
    """Failed attempts at the present due time."""
    pauses: int = 0
    """Backoffs at the present due time, after failures and after calls that could not be sent."""
    late: int = 0
    """Late due times that were called for in a row."""
    error: str = ""
    """The reason for the latest backoff."""
    failed: bool = False
    """True if no attempt is left."""
    called: bool = False
    """True if the present due time was called for, and only the next one is to be found: this member may not know the
    time zone, and another one may."""
    stays: bool = False
    """True if the reminder is kept when it is over, because its grain may set it again each time it starts."""
    over: bool = False
    """True if no due time is left."""
    headers: dict[str, str] = {}
    """Headers of each call: the context of the code that has set the reminder, such as its trace."""
    waiting: Waiting | None = None

    def is_waiting(self, now_us: int) -> bool:
        """True for a parked job whose deadline has not passed."""
        return self.waiting is not None and now_us < self.waiting.until_us

    def at_next(self, done: int, *, late: int = 0) -> Progress:
        """Return the progress with which another due time begins."""
        return Progress(done=done, late=late, headers=self.headers, stays=self.stays)

    def as_text(self) -> str:
        return msgspec.json.encode(self).decode()


@dataclass(frozen=True, slots=True)
class Next:
    """Call for `due_us`, not before `at_us`."""

    due_us: int
    at_us: int
    progress: Progress


@dataclass(frozen=True, slots=True)
class KeepAsFailed:
    """Keep the reminder, and call no more."""

    progress: Progress


@dataclass(frozen=True, slots=True)
class Over:
    """Forget the reminder: no due time is left."""


Step: TypeAlias = Next | KeepAsFailed | Over


def is_skipped(plan: Plan, progress: Progress, due_us: int, now_us: int) -> bool:
    """True if a due time is too late to be called for."""
    return plan.missed == "skip" and not progress.pauses and now_us - due_us > SKIPPED_AFTER_S * SECOND_US


def goes_on(plan: Plan, progress: Progress, due_us: int, first_us: int | None, *, is_starting: bool) -> bool:
    """True if a reminder that is set again with the same plan stays as it is.

    `first_us` is the first due time that was asked for by name. `is_starting`: the grain sets it as part of its start.
    """
    if progress.over or progress.failed:
        return progress.over and is_starting
    return first_us is None or not plan.every_us or (first_us - due_us) % plan.every_us == 0


def after_success(plan: Plan, progress: Progress, due_us: int, now_us: int) -> Step:
    """Return the next step when the method has returned, or when its next due time is looked for again."""
    done = progress.done + (not progress.called)
    if plan.times and done >= plan.times:
        return _end(progress.at_next(done), due_us)
    if plan.missed == "all" and progress.late < LATE_MAX:
        step = _following(plan, progress, done, due_us, due_us, now_us)
        if isinstance(step, Next) and step.due_us <= now_us and not step.progress.called:
            return Next(step.due_us, step.at_us, progress.at_next(done, late=progress.late + 1))
        return step
    return _following(plan, progress, done, due_us, now_us, now_us)


def after_skip(plan: Plan, progress: Progress, due_us: int, now_us: int) -> Step:
    """Continue with the first due time that is not too late."""
    return _following(plan, progress, progress.done, due_us, now_us - round(SKIPPED_AFTER_S * SECOND_US), now_us)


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
    """Return what follows an error. `has_run`: the method failed, or may have. `is_final`: it must not be retried."""
    failures = progress.failures + has_run
    failed = has_run and (is_final or failures >= plan.attempts)
    following = replace(
        progress, failures=failures, pauses=progress.pauses + 1, error=_storable(error), failed=failed, waiting=None
    )
    if failed and plan.on_failure is not None:
        return Next(now_us, now_us, following)  # it stays queued until its handler, named after this time, is stored
    if failed:
        return KeepAsFailed(following)
    pause_s = backoff_s(progress.pauses, first_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S, jitter=0.25, random=random)
    return Next(due_us, now_us + round(pause_s * SECOND_US), following)


def due_after_step_back(plan: Plan, progress: Progress, due_us: int, now_us: int) -> int:
    """Return the due time of a reminder after the clock was set back, which may have made it far too late.

    A recurring reminder resumes within one period. A due time that was just called is not repeated. A timestamp that
    the application gave is unchanged.
    """
    if progress.over:
        return due_us
    if plan.every_us and progress.done:
        too_late_us = max(0, due_us - now_us - plan.every_us)
        return due_us - -(-too_late_us // plan.every_us) * plan.every_us
    if plan.cron:
        with suppress(ConfigError):  # an unknown time zone: a member that knows it will do better
            cron = Cron(plan.cron, plan.zone)
            first_us = cron.next(0, now_us)
            second_us = None if first_us is None else cron.next(0, first_us)
            if first_us is not None and second_us is not None and due_us > second_us:
                return first_us
    return due_us


def _storable(error: object) -> str:
    """The beginning of an error's text. Half an emoji, as in text that was cut off, can't be stored as it is."""
    return str(error)[:ERROR_LENGTH_MAX].encode(errors="backslashreplace").decode()[:ERROR_LENGTH_MAX]


def _following(plan: Plan, progress: Progress, done: int, due_us: int, after_us: int, now_us: int) -> Step:
    """The due time that follows `due_us` and comes after `after_us`.

    When it can't be found it is looked for again after a pause, perhaps by another member.
    """
    try:
        schedule = plan.schedule
        following_us = None if schedule is None else schedule.next(due_us, after_us)
    except Exception as error:  # noqa: BLE001  whatever it is, the reminder must not fall silent
        pauses = progress.pauses if progress.called else 0
        pause_s = backoff_s(pauses, first_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S, jitter=0.0, random=0.0)
        waiting = progress.at_next(done, late=progress.late)
        waiting = replace(waiting, pauses=pauses + 1, error=_storable(error), called=True)
        return Next(due_us, now_us + round(pause_s * SECOND_US), waiting)
    if following_us is None or (plan.until_us and following_us > plan.until_us):
        return _end(progress.at_next(done), due_us)
    return Next(following_us, following_us, progress.at_next(done))


def _end(progress: Progress, due_us: int) -> Step:
    return Next(due_us, NEVER_US, replace(progress, over=True)) if progress.stays else Over()


@lru_cache(maxsize=4096)
def _schedule(every_us: int, cron: str, zone: str) -> Schedule | None:
    """The schedule of a plan. Members read the same few expressions again and again."""
    if cron:
        return Cron(cron, zone)
    return Every(every_us) if every_us else None
