"""Retry rules of a request: whether, when and where it is sent again after a failed attempt.

A request that certainly did not start is sent again. A request that may have run is sent again only if the caller
allowed it (an idempotent or readonly method, or a key). A request that ran, or was refused on purpose, is never sent
again.

    answer                                         next step
    ---------------------------------------------  ---------------------------------------------------
    ran, refused, malformed, failed to activate    Raise
    may have run                                   Raise; when `repeatable`: Wait, then send it again
    moved to another member                        Follow; after HOPS_MAX hops in a row: Wait
    moved to a member that was just unreachable    Relay: through a member that may reach it; without one: Wait
    not here (stale place, other incarnation)      ForgetPlace and send at once; after another hop: Wait
    unreachable                                    ForgetPlace, avoiding that member; after two hops: Wait
    no member hosts the kind                       Wait (a change of the topology ends the pause)
    withdrawn by a member that stopped             Wait (the same)
    overloaded, for good                           Raise: the request has waited in line, or must not wait
    overloaded                                     Wait: members of 0.1.0 have no waiting lines, and not all limits are
                                                   queues
    storage away                                   ForgetPlace, avoiding that member: perhaps only that member cannot
                                                   reach it; after two hops: Raise
    failed to activate or storage away, and        Wait instead of Raise, since the error would be lost. Calls with
    a call has no caller                           a caller get it
    any wait that would end after the deadline     Wait for half of the time that is left; Raise when that is
                                                   shorter than the shortest wait

Every wait is at least `retry_min_s / 2`, so the deadline bounds the number of attempts. No wait goes far
past the end of the lease of the last known owner: if the owner is dead, another member can have the identity from then
on.

Start reading with `next_step`. Nothing here sends or waits; `router` does that.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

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
"""Steps in a row without a pause. Two are usual (a stale place, then a redirect)."""

NEXT_START_MAX_S: Final = 0.25
"""Longest pause after a failed start for calls without a caller. With longer ones more of them run out of time."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """State of a request after its latest failure."""

    now: float
    deadline: float
    waits: int
    """Number of pauses so far."""

    hops: int
    """Steps without a pause since the last pause."""

    repeatable: bool
    """True if the request may be sent again although it may have run."""

    jitter: float
    """Random number from [0, 1)."""

    unreachable: frozenset[str] = frozenset()
    """Members that could not be reached since the last pause."""

    lease_ends: float = 0.0
    """Time at which the lease of the last known owner ends, if it is not renewed; 0 when unknown."""

    relays: bool = False
    """True if there is a member that may reach the unreachable ones."""

    has_no_caller: bool = False
    """True if one of the calls that wait together is a one-way call whose caller has gone on."""


@dataclass(frozen=True, slots=True)
class Follow:
    """Send at once to the member that was named."""

    member_id: str
    address: str


@dataclass(frozen=True, slots=True)
class Relay:
    """Send at once to the member that was named, through another member."""


@dataclass(frozen=True, slots=True)
class ForgetPlace:
    """Forget the remembered place, ask the lookup again, and send at once."""

    avoid_place: bool
    """True to choose another member if there is one: the last one could not be reached."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Forget the remembered place, pause, then ask the lookup again and send."""

    until: float
    fails_callers: bool = False
    """True if only calls without a caller wait. The others get the error now."""


@dataclass(frozen=True, slots=True)
class Raise:
    """Give the error to the caller."""

    out_of_time: bool
    """True if there would have been another attempt with more time."""


Step: TypeAlias = Follow | Relay | ForgetPlace | Wait | Raise


def next_step(error: DbgrainsError, attempt: Attempt, *, retry_min_s: float, retry_max_s: float) -> Step:
    """Return the next step after `error`. This ends: no step goes past the deadline, and pauses grow."""
    if not may_send_again(error, repeatable=attempt.repeatable, has_no_caller=attempt.has_no_caller):
        return Raise(out_of_time=False)
    if attempt.now >= attempt.deadline:
        return Raise(out_of_time=True)
    wait_s = backoff_s(attempt.waits, first_s=retry_min_s, max_s=retry_max_s, jitter=0.5, random=attempt.jitter)
    fails_callers = attempt.has_no_caller and _is_failed_start(error)
    if fails_callers:
        wait_s = min(wait_s, NEXT_START_MAX_S)
    match error:
        case MovedError() if attempt.hops < HOPS_MAX and error.member_id not in attempt.unreachable:
            return Follow(error.member_id, error.address)
        case MovedError() if attempt.hops < HOPS_MAX and attempt.relays:
            return Relay()
        case NotHereError() if attempt.hops < 1:
            return ForgetPlace(avoid_place=False)
        case UnreachableError() | StorageUnavailableError() if attempt.hops < 2:
            return ForgetPlace(avoid_place=True)
        case StorageUnavailableError() if not fails_callers:
            return Raise(out_of_time=False)
    if attempt.lease_ends > attempt.now:
        wait_s = min(wait_s, attempt.lease_ends - attempt.now + retry_min_s * (1 + attempt.jitter))
    left_s = attempt.deadline - attempt.now
    if wait_s >= left_s:
        wait_s = left_s / 2
        if wait_s < retry_min_s:
            return Raise(out_of_time=True)
    return Wait(attempt.now + wait_s, fails_callers)


def may_send_again(error: DbgrainsError, *, repeatable: bool, has_no_caller: bool = False) -> bool:
    """True if the request may be sent again, and that has a chance to help."""
    if has_no_caller and _is_failed_start(error):
        return True
    if not error.retryable or (isinstance(error, OverloadedError) and not is_temporary_overload(error)):
        return False
    return error.outcome is Outcome.NOT_STARTED or (repeatable and error.outcome is Outcome.MAY_HAVE_RUN)


def _is_failed_start(error: DbgrainsError) -> bool:
    return isinstance(error, ActivationFailedError | StorageUnavailableError) and error.outcome is Outcome.NOT_STARTED


def is_temporary_overload(error: DbgrainsError | None) -> bool:
    """True for an overload that other callers cause, and that the request can wait out.

    A publisher decides itself about a full topic, which is an error of a subclass.
    """
    return type(error) is OverloadedError and not error.is_final
