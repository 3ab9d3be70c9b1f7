"""Decides the next step after a claim succeeds or fails. No I/O.

A claim is one round trip. Every retry uses up an attempt, so the sequence ends within `ClaimLimits.deadline_s`:

    Claimed        activate the grain
    Held           redirect the callers to the owner
    Quarantined    no member can be granted the identity yet: return a retry delay to the callers
    NoLease        the database has no valid lease for this member: renew, then retry
    StaleRequest   a later claim by this member was applied first: retry with a new request number
    Corrupt        the record is unreadable: fail, and do not repair it
    no reply       the outcome is unknown: retry with the same request number, which the database deduplicates
"""

from dataclasses import dataclass

from dbgrains.config import LeaseConfig
from dbgrains.errors import DbgrainsError, StorageCorruptError, StorageUnavailableError
from dbgrains.lookups.db.lease import Claimed, ClaimReply, Corrupt, Held, NoLease, Quarantined, StaleRequest


@dataclass(frozen=True, slots=True)
class Grant:
    """This member owns the record: activate the grain."""

    token: int


@dataclass(frozen=True, slots=True)
class SendElsewhere:
    """Another live member owns the record: redirect the callers to it."""

    member_id: str
    address: str
    lease_left_s: float = 0.0


@dataclass(frozen=True, slots=True)
class AskLater:
    """The shard is quarantined: the callers should retry later."""

    retry_after_s: float
    reason: str
    at_most_s: float = 0.0
    """Upper bound on the time until the identity can be granted."""


@dataclass(frozen=True, slots=True)
class RenewFirst:
    """Renew the lease, then claim again."""


@dataclass(frozen=True, slots=True)
class ClaimAgain:
    """Retry with the same request number after a delay."""

    after_s: float


@dataclass(frozen=True, slots=True)
class ClaimWithNewRequest:
    """Retry with a new request number."""


@dataclass(frozen=True, slots=True)
class FailCallers:
    """Fail the callers with `error`.

    If the claim was applied nevertheless, the record names this member, and its next claim is granted.
    """

    error: DbgrainsError


type ClaimStep = Grant | SendElsewhere | AskLater | RenewFirst | ClaimAgain | ClaimWithNewRequest | FailCallers


@dataclass(frozen=True, slots=True)
class ClaimLimits:
    """Retry limits for claiming one identity."""

    attempts_max: int
    deadline_s: float
    attempt_s: float
    """Timeout of one attempt. An attempt that could outlast the deadline is not started."""

    pause_s: float
    """Backoff between attempts, so that a database that fails fast is not flooded."""

    ask_again_s: float
    """Longest retry delay returned to a caller. It is short because a quarantine may end early."""

    @classmethod
    def of(cls, lease: LeaseConfig) -> ClaimLimits:
        """Allow three attempts within the duration of one lease."""
        return cls(
            attempts_max=3,
            deadline_s=lease.ttl_s - lease.margin_s,
            attempt_s=lease.storage_timeout_s,
            pause_s=lease.storage_timeout_s / 10,
            ask_again_s=lease.renew_interval_s,
        )


def next_step(
    outcome: ClaimReply | DbgrainsError, attempt: int, elapsed_s: float, limits: ClaimLimits, waits_for: str = ""
) -> ClaimStep:
    """Return the next step after attempt number `attempt` (from 1), `elapsed_s` after the first was sent.

    `waits_for` is passed to `closed_for`.
    """
    match outcome:
        case Claimed(token):
            return Grant(token)
        case Held(_, member_id, address, lease_left_s):
            return SendElsewhere(member_id, address, lease_left_s)
        case Quarantined(remaining_s, reason):
            reason = reason or closed_for(remaining_s, waits_for)
            return AskLater(min(remaining_s, limits.ask_again_s), reason, remaining_s)
        case Corrupt(detail):
            return FailCallers(StorageCorruptError(detail))
    if not isinstance(outcome, NoLease | StaleRequest | StorageUnavailableError):
        return FailCallers(outcome)
    elapsed_after_retry_s = elapsed_s + limits.pause_s + limits.attempt_s
    if attempt >= limits.attempts_max or elapsed_after_retry_s > limits.deadline_s:
        return FailCallers(_exhausted(outcome, attempt))
    match outcome:
        case NoLease():
            return RenewFirst()
        case StaleRequest():
            return ClaimWithNewRequest()
        case _:
            return ClaimAgain(limits.pause_s)


def closed_for(seconds: float, waits_for: str = "") -> str:
    """Describe a quarantine for an error message. `waits_for` is the member whose lease must expire first, if any."""
    reason = "the database is new, has restarted, was unavailable or may have lost data"
    if waits_for:
        reason = f"the lease of member {waits_for}, which crashed or is paused, must expire first"
    return f"no new activations for up to {seconds:.1f} s: {reason}"


def _exhausted(outcome: NoLease | StaleRequest | StorageUnavailableError, attempt: int) -> DbgrainsError:
    match outcome:
        case NoLease():
            return StorageUnavailableError(
                f"claiming the identity: the storage has no valid lease for this member (tried {attempt} times)"
            )
        case StaleRequest():
            return StorageUnavailableError(
                f"claiming the identity: {attempt} claims in a row were overtaken by later ones of this member"
            )
        case error:
            return error
