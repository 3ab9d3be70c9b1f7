"""The retry rules: whether, when and where a failed call is retried.

A call that certainly did not start is retried. A call that may have run is retried only if the caller has opted in,
with an idempotent or read-only method or an idempotency key. A call that ran, or was rejected on purpose, is not.

    error                                      next step
    -----------------------------------------  -----------------------------------------------------------------
    ran, rejected, invalid, activation failed  Raise
    may have run                               Raise; Wait if `repeatable`
    moved to another member                    Follow; Wait after HOPS_MAX hops in a row
    moved to an unreachable member             Relay through another member; Wait if there is none
    not here (stale location)                  Relocate; Wait after one hop
    unreachable                                Relocate, avoiding that member; Wait after two hops
    storage unavailable                        Relocate, avoiding that member, which may be the only one cut off
                                               from the database; Raise after two hops
    no member hosts the kind                   Wait (a membership change ends any Wait)
    cancelled by a member that stopped         Wait
    overloaded, final                          Raise: the call has already been in a wait queue, or must not wait
    overloaded                                 Wait: not every limit has a wait queue

Two kinds of call get Wait instead of Raise, while the other calls to their grain fail. One is a buffered one-way call
after a failed activation or a storage outage, because it has no caller to raise an error to. The other is a call that
is safe to repeat, while a storage outage is short (`activation/short_outage`).

A Wait that would pass the deadline is cut to half of the remaining time, and becomes Raise if that is too short. Every
Wait lasts at least `retry_min_s / 2`, so the deadline limits the number of attempts. No Wait lasts much longer than the
last known owner's lease: if that owner has crashed, another member can activate the grain from then on.

This module only decides. `Dispatcher.failed` applies `may_retry`, and `target_search` carries out `next_step`.
"""

from dataclasses import dataclass, replace
from typing import Final

from dbgrains.errors import (
    ActivationFailedError,
    DbgrainsError,
    MovedError,
    NotHereError,
    Outcome,
    OverloadedError,
    StorageUnavailableError,
    UnreachableError,
)
from dbgrains.util.backoff import backoff_s

HOPS_MAX: Final = 4
"""Consecutive retries without a backoff. Two are normal: a stale location, then a redirect."""

REACTIVATION_BACKOFF_MAX_S: Final = 0.25
"""Longest backoff after a failed activation. New calls wait for it too, and should fail quickly."""

WRONG_LOCATION: Final = (MovedError, NotHereError, UnreachableError)


@dataclass(frozen=True, slots=True)
class Attempt:
    """The state of a route's calls after their latest failure."""

    now: float
    deadline: float
    waits: int
    """Backoffs so far."""

    hops: int
    """Retries since the last backoff."""

    repeatable: bool
    """True if the call may be retried even if it may have run."""

    jitter: float
    """Random number from [0, 1)."""

    unreachable: frozenset[str] = frozenset()
    """Members that were unreachable since the last backoff."""

    lease_ends: float = 0.0
    """Expiry of the last known owner's lease, unless it is renewed. 0 if unknown."""

    relays: bool = False
    """True if a member is available to relay the call."""

    has_no_caller: bool = False
    """True if one of the calls is a buffered one-way call."""

    awaits_storage: bool = False
    """True if the error is a short outage, and one of the calls is safe to repeat."""


FIRST_ATTEMPT: Final = Attempt(now=0.0, deadline=0.0, waits=0, hops=0, repeatable=True, jitter=0.0)
"""The initial state of a route. It is `repeatable` because a route only queues calls that have passed `may_retry`."""


@dataclass(frozen=True, slots=True)
class Follow:
    """Retry immediately at the member that the redirect names."""

    member_id: str
    address: str


@dataclass(frozen=True, slots=True)
class Relay:
    """Retry immediately at the member that the redirect names, through another member."""


@dataclass(frozen=True, slots=True)
class Relocate:
    """Query the lookup again, and retry immediately."""

    avoid_member: bool
    """True to prefer a different member."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Back off, query the lookup again, and retry."""

    until: float
    fails_callers: bool = False
    """True if only buffered one-way calls are retried, and those that await the storage. The other calls fail now."""


@dataclass(frozen=True, slots=True)
class Raise:
    """Raise the error to the caller."""

    out_of_time: bool
    """True if the call would have been retried with more time."""


type Step = Follow | Relay | Relocate | Wait | Raise


def next_step(error: DbgrainsError, attempt: Attempt, *, retry_min_s: float, retry_max_s: float) -> Step:
    """The next step after `error`. Retries always end, because backoffs grow and no step passes the deadline.

    A *hop* is an immediate retry, which is worthwhile while another member may accept the call. Once the hops for an
    error are used up, the cluster needs time to recover, so the call backs off.
    """
    if not may_retry(error, repeatable=attempt.repeatable, has_no_caller=attempt.has_no_caller):
        return Raise(out_of_time=False)
    if attempt.now >= attempt.deadline:
        return Raise(out_of_time=True)
    # If the grain cannot start, a waiting caller should get the error. A buffered one-way call has no caller, and would
    # be lost, so it is retried while the other calls fail.
    retries_only_some = (attempt.has_no_caller or attempt.awaits_storage) and _is_failed_activation(error)
    match error:
        case MovedError() if attempt.hops < HOPS_MAX and error.member_id not in attempt.unreachable:
            return Follow(error.member_id, error.address)
        case MovedError() if attempt.hops < HOPS_MAX and attempt.relays:  # the owner is unreachable from here
            return Relay()
        case NotHereError() if attempt.hops < 1:  # the location was stale, so one new lookup should correct it
            return Relocate(avoid_member=False)
        case UnreachableError() | StorageUnavailableError() if attempt.hops < 2:  # only that member may be affected
            return Relocate(avoid_member=True)
        case StorageUnavailableError() if not retries_only_some:  # the database itself seems to be down
            return Raise(out_of_time=False)
    return _back_off(attempt, retry_min_s, retry_max_s, retries_only_some=retries_only_some)


def _back_off(attempt: Attempt, retry_min_s: float, retry_max_s: float, *, retries_only_some: bool) -> Wait | Raise:
    """An exponential backoff that leaves time for another attempt, or `Raise` if the deadline is too close for that."""
    wait_s = backoff_s(attempt.waits, first_s=retry_min_s, max_s=retry_max_s, jitter=0.5, random=attempt.jitter)
    if retries_only_some:
        wait_s = min(wait_s, REACTIVATION_BACKOFF_MAX_S)
    if attempt.lease_ends > attempt.now:
        # Retry just after the owner's lease expires: if it has crashed, the grain can be activated from then on.
        margin_s = retry_min_s * (1 + attempt.jitter)
        wait_s = min(wait_s, attempt.lease_ends - attempt.now + margin_s)
    left_s = attempt.deadline - attempt.now
    if wait_s >= left_s:
        wait_s = left_s / 2
        if wait_s < retry_min_s:
            return Raise(out_of_time=True)
    return Wait(attempt.now + wait_s, fails_callers=retries_only_some)


def after_step(attempt: Attempt, step: Step, member_id: str) -> Attempt:
    """The counters after `step` is taken. `member_id` is the member that rejected the attempt, if any."""
    if isinstance(step, Wait):
        return replace(attempt, waits=attempt.waits + 1, hops=0, unreachable=frozenset())
    if isinstance(step, Relocate) and step.avoid_member and member_id:
        attempt = replace(attempt, unreachable=attempt.unreachable | {member_id})
    return attempt if isinstance(step, Raise) else replace(attempt, hops=attempt.hops + 1)


def may_retry(error: DbgrainsError, *, repeatable: bool, has_no_caller: bool = False) -> bool:
    """True if a retry is safe and may succeed."""
    if has_no_caller and _is_failed_activation(error):
        return True
    if not error.retryable or (isinstance(error, OverloadedError) and not is_temporary_overload(error)):
        return False
    return error.outcome is Outcome.NOT_STARTED or (repeatable and error.outcome is Outcome.MAY_HAVE_RUN)


def _is_failed_activation(error: DbgrainsError) -> bool:
    return isinstance(error, ActivationFailedError | StorageUnavailableError) and error.outcome is Outcome.NOT_STARTED


def is_temporary_overload(error: DbgrainsError | None) -> bool:
    """True for an overload that a retry can outlast. Subclasses, such as the error of a full topic, are left to the
    caller.
    """
    return type(error) is OverloadedError and not error.is_final
