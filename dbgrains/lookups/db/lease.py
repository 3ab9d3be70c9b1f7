"""The lease state machine: decides which activations of this member may run. Pure functions, no I/O.

A member holds and renews one lease per database shard. The expiry time is stored in a fence (`actor/fence.py`). When
the lease expires:

    * No new turn starts. Messages wait, and requests are rejected if the database stays unavailable (`rejects_at`).
      A running turn continues, but its reply and messages fail with FencedError, and its writes with StateFencedError.
      With `hard_fence="kill"`, a turn that blocks the event loop kills the process (docs/explanation/leases.md).
    * When the database responds again, each activation either resumes or is dropped. Dropping cancels a running turn,
      skips `on_stopping` and runs `on_stopped`.
    * Kinds with `guarantee="available"` keep running for up to `LeaseConfig.available_s`.

The partition and consistent-hash lookups use the member's registration with the cluster provider instead.

Two events put the ownership of existing activations in doubt:

    lapse       the lease expired before it was renewed, so another member may have owned our records
    data loss   the database restarted, failed over or was flushed, so our records may be missing. The shard starts a
                new *generation* and a *quarantine*: it stays closed to new grants until the old leases have expired

An *era* is the set of activations granted or confirmed between two such events. An event ends the current era and sets
its *standing*, which applies until the database has confirmed each activation and so moved it to a newer era. `Shard`
has one fence per era, so an event costs the same for any number of activations, and covers those still starting.

    Confirmed     run while the lease is valid
    Unconfirmed   data loss under a valid lease: run until `confirm_by`, while their records are restored
    Busy          another live member holds the record: suspended, and restored when that member releases it
    Unverified    lapse: suspended until the database shows exactly our record
    Forfeited     will be dropped

The code cites these safety and liveness rules by number:

    R1  After a lapse a record is only verified, never restored: another member may have owned it in between.
    R2  After a lapse *and* data loss, activations are dropped: even a matching record may come from a stale replica.
        Claims and re-assertions therefore carry the member's generation, and the database rejects any other. A lease
        that has almost expired is treated as lapsed: it may expire on an old primary that is still serving.
    R3  Records can be restored only during the quarantine. A record that is missing afterwards is lost.
    R4  Unconfirmed activations stop at `confirm_by`, even if the lease is renewed.
    R5  Suspended activations are re-asserted after every renewal, and dropped after twice the quarantine.
    R6  A record that names this member but has no activation is released (`Reconciler.release_orphans`).
    R7  renew_interval_s < gap_s <= margin_s, checked by `LeaseConfig`. An undetected jump of the database's clock is
        then smaller than the margin.
    R8  While re-assertion is unfinished, renewals extend the quarantine, up to three quarantines after the data loss.
        It is also unfinished while a record without an activation may belong to an in-flight claim. Records from an
        earlier generation cannot (`may_be_new`); otherwise callers waiting for the quarantine to end would prolong it.

All times are this machine's boottime in seconds, except in `LeaseReply`, which uses the database's clock.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final, TypeAlias

import msgspec

from dbgrains.config import LAPSED_WAIT_S, LeaseConfig

NEVER: Final = float("-inf")

RETRY_PAUSE_MAX_S: Final = 0.2
"""Longest delay before a failed JOIN or RENEW is retried."""

FAILURES_UNTIL_UNAVAILABLE: Final = 2
"""Consecutive failed renewals after which the database is considered unavailable. One may be a bad connection."""


# --- database replies (`storage` defines the calls) ---


class LeaseCode(Enum):
    """Result of JOIN and RENEW."""

    OK = "OK"
    REGEN = "REGEN"
    """Renewed, but the shard has a new generation: it may have lost data."""
    REVIVED = "REVIVED"
    """Renewed, but the lease had expired: another member may have owned our records."""
    LOST_DATA = "LOSTDATA"
    """The lease row is missing and the generation changed. Rejoin with the same ID and nonce."""
    SWEPT = "SWEPT"
    """The lease row is missing in the same generation, so it was swept. This incarnation has ended."""
    KILLED = "KILLED"
    """Other members revoked the lease. This incarnation has ended."""
    DUPLICATE = "DUP"
    """The id belongs to a process with another nonce."""


@dataclass(frozen=True, slots=True)
class LeaseReply:
    """State of the shard after JOIN or RENEW, on the database's clock (seconds)."""

    code: LeaseCode
    now: float = 0.0
    expires_at: float = 0.0
    open_at: float = 0.0
    """End of the quarantine. In the past while the shard is open."""
    generation: int = 0
    """Changes whenever the shard may have lost data."""
    token_floor: int = 0
    """The largest token of the shard so far."""
    view: int = 0
    """Counts joins, leaves and kills."""
    waits_for: str = field(default="", compare=False)
    """A member that stopped renewing, if the shard is closed until its lease expires. There may be others."""


class Claimed(msgspec.Struct, frozen=True, gc=False):
    """The record is ours. `previous` owned it before ('' for none)."""

    token: int
    previous: str


@dataclass(frozen=True, slots=True)
class Held:
    """Another member with a valid lease owns the record."""

    token: int
    member_id: str
    address: str
    lease_left_s: float = field(default=0.0, compare=False)
    """Remaining time of the owner's lease. No other member can claim the record sooner."""


@dataclass(frozen=True, slots=True)
class Quarantined:
    """The shard is closed to new grants for `remaining_s`."""

    remaining_s: float
    reason: str = ""
    """Empty in the usual case, in which the database may have lost leases."""


@dataclass(frozen=True, slots=True)
class NoLease:
    """This member's lease is missing, expired, revoked or from another generation: renew first."""


@dataclass(frozen=True, slots=True)
class StaleRequest:
    """A late duplicate of an older attempt; the newer one already claimed `token`."""

    token: int


@dataclass(frozen=True, slots=True)
class Corrupt:
    """The record is unreadable. Other records in the batch are not affected."""

    detail: str


ClaimReply: TypeAlias = Claimed | Held | Quarantined | NoLease | StaleRequest | Corrupt


class ReassertCode(Enum):
    """The result for a record that its owner re-asserted."""

    LOST = 0
    MINE = 1
    RESTORED = 2
    BUSY = 3
    """Another live member holds the record: stay suspended and retry."""


# --- eras ---


@dataclass(frozen=True, slots=True)
class Confirmed:
    """The records exist in the current generation, and the lease has not lapsed."""


@dataclass(frozen=True, slots=True)
class Unconfirmed:
    """Data loss under a valid lease. The quarantine keeps other members from claiming the identities."""

    confirm_by: float
    """One margin before the quarantine can end (R4)."""

    stretch_until: float
    """Upper bound for `confirm_by` when the quarantine is extended (R8)."""


@dataclass(frozen=True, slots=True)
class Busy:
    """Like `Unconfirmed`, but suspended, because another live member holds the record."""

    confirm_by: float
    stretch_until: float
    since: float


@dataclass(frozen=True, slots=True)
class Unverified:
    """The activations' permission to run expired at some time before `since`."""

    since: float


@dataclass(frozen=True, slots=True)
class Forfeited:
    """Ownership of the records can no longer be proved."""

    reason: str


EraStanding: TypeAlias = Confirmed | Unconfirmed | Busy | Unverified | Forfeited


@dataclass(frozen=True, slots=True)
class Era:
    """The activations of one shard that were granted or confirmed between two events. Numbers are never reused."""

    number: int
    standing: EraStanding
    ended_at: float = NEVER
    """Time at which the era stopped taking new activations; NEVER while it is the current one."""


class Mode(Enum):
    """The way to reconcile the activations of an era."""

    RESTORE = "restore"
    VERIFY = "verify"
    DROP = "drop"


def mode_of(era: Era, now: float, config: LeaseConfig) -> Mode:
    """Choose how to reconcile the era's activations at time `now`."""
    match era.standing:
        case Forfeited():
            return Mode.DROP
        case Busy(since=since) | Unverified(since=since) if now - since > 2 * config.quarantine_s:
            return Mode.DROP  # R5
        case Unconfirmed(confirm_by=confirm_by) | Busy(confirm_by=confirm_by) if now < confirm_by:
            return Mode.RESTORE
        case _:
            return Mode.VERIFY  # R1, R3


class Verdict(Enum):
    """Decision about one activation after its record was re-asserted."""

    KEEP = "keep"
    """The activation moves to the era in which the request was sent."""
    WAIT = "wait"
    """The activation moves to the busy era."""
    DROP = "drop"


def verdict(code: ReassertCode) -> Verdict:
    """Map a REASSERT result to the decision about its activation."""
    match code:
        case ReassertCode.MINE | ReassertCode.RESTORED:
            return Verdict.KEEP
        case ReassertCode.BUSY:
            return Verdict.WAIT
        case ReassertCode.LOST:
            return Verdict.DROP


def forfeited(era: Era, reason: str) -> Era:
    """Mark the era as forfeited, keeping an earlier reason if there is one."""
    return era if isinstance(era.standing, Forfeited) else replace(era, standing=Forfeited(reason))


def broken(era: Era, now: float, confirm_by: float, stretch_until: float) -> Era:
    """Return the era after data loss under a valid lease."""
    match era.standing:
        case Confirmed():
            return replace(era, standing=Unconfirmed(confirm_by, stretch_until))
        case Unconfirmed(confirm_by=until) if now < until:
            return replace(era, standing=Unconfirmed(confirm_by, stretch_until))
        case Busy(confirm_by=until, since=since) if now < until:
            return replace(era, standing=Busy(confirm_by, stretch_until, since))
        case _:
            # R2: this era had already lapsed. It is past its `confirm_by`, or still unverified.
            return forfeited(era, "it was still unconfirmed when the database may have lost data")


def lapsed(era: Era, now: float) -> Era:
    """Return the era after a lapse without data loss (R1)."""
    match era.standing:
        case Confirmed() | Unconfirmed():
            return replace(era, standing=Unverified(since=now))
        case Busy(since=since):
            return replace(era, standing=Unverified(since))
        case _:
            return era


def refreshed(
    era: Era, sent_at: float, reply: LeaseReply, now: float, config: LeaseConfig, more: bool, stepped_s: float
) -> Era:
    """Return a past era after an ordinary renewal: its `confirm_by` follows the quarantine, or has passed.

    `more` is as in `renewed`. `stepped_s` is how far the database's clock has jumped forward since the last renewal,
    which can end the quarantine that much sooner.
    """
    match era.standing:
        case Unconfirmed(confirm_by=until) if now >= until:
            return replace(era, standing=Unverified(since=now))  # R4, then R1
        case Busy(confirm_by=until, since=since) if now >= until:
            return replace(era, standing=Unverified(since))
        case Unconfirmed(until, stretch_until) | Busy(until, stretch_until):
            limit = stretch_until - stepped_s
            confirm_by = _next_confirm_by(until - stepped_s, limit, sent_at, reply, now, config, more)
            return replace(era, standing=replace(era.standing, confirm_by=confirm_by, stretch_until=limit))
        case _:
            return era


def _next_confirm_by(
    until: float, stretch_until: float, sent_at: float, reply: LeaseReply, now: float, config: LeaseConfig, more: bool
) -> float:
    """Return `confirm_by` after a renewal. The caller has subtracted any forward jump of the database's clock."""
    closed_s = reply.open_at - reply.now
    if now + closed_s - config.margin_s < until:
        return sent_at + closed_s - config.margin_s  # the shard opens earlier than expected
    if more:  # R8: the renewal extended the quarantine to a full TTL
        extended = sent_at + min(closed_s, config.ttl_s) - config.margin_s
        capped = min(extended, stretch_until)
        return max(until, capped)
    return until


# --- lease transitions ---


_FIRST: Final = Era(1, Confirmed())


class Phase(Enum):
    """The phases of an incarnation's lease on one shard."""

    NEW = "new"
    LEASED = "leased"
    """Joined. The lease may have expired since: see `permission`."""
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class ShardLease:
    """A member's view of its lease on one shard."""

    phase: Phase = Phase.NEW
    sent_at: float = NEVER
    """Send time of the last successful renewal. The lease is measured from the request, not the reply."""

    responded_at: float = NEVER
    """The database's clock at the last successful renewal."""

    valid_until: float = NEVER
    opens_at: float = NEVER
    """Upper bound for the end of the quarantine, as of the last reply. In the past while the shard is open."""

    waits_for: str = ""
    """The member whose lease must expire before the shard opens, or ''."""

    generation: int = 0
    token_seen: int = 0
    """The largest token ever observed. The database never grants a token below it."""

    first_token: int = 0
    """The shard's highest token when this member first saw the current generation. Later grants have higher tokens,
    because claims carry their generation.
    """

    failures: int = 0
    """Consecutive failed renewals."""

    reconciling: bool = False
    """True after data loss, until all of this member's records are accounted for."""

    current: Era = _FIRST
    past: tuple[Era, ...] = ()
    """Ended eras that may still have activations."""

    eras_made: int = 1


@dataclass(frozen=True, slots=True)
class Rejoin:
    """The database lost the lease. JOIN with the same ID and nonce, and treat the reply as the renewal's."""


@dataclass(frozen=True, slots=True)
class Restore:
    """Data loss under a valid lease. Activations keep running, and must be restored before `confirm_by`."""

    confirm_by: float


@dataclass(frozen=True, slots=True)
class Verify:
    """The lease lapsed. Each activation is suspended until it is verified."""


@dataclass(frozen=True, slots=True)
class DropHeld:
    """All existing activations must be dropped."""

    reason: str


@dataclass(frozen=True, slots=True)
class Lost:
    """The cluster no longer accepts this incarnation."""

    reason: str


Action: TypeAlias = Rejoin | Restore | Verify | DropHeld | Lost


@dataclass(frozen=True, slots=True)
class Step:
    """The lease after an event, and the actions to take in addition to updating the fences."""

    lease: ShardLease
    actions: tuple[Action, ...] = ()


_ENDINGS: Final = {
    LeaseCode.KILLED: "the cluster evicted this member (its lease row is marked killed)",
    LeaseCode.SWEPT: "its lease expired so long ago that its row was removed",
    LeaseCode.DUPLICATE: "another process uses the same member id",
}


def renewed(
    lease: ShardLease, sent_at: float, reply: LeaseReply, now: float, config: LeaseConfig, *, more: bool = False
) -> Step:
    """Apply the reply to a JOIN or RENEW that was sent at `sent_at` and is processed at `now`.

    `more` is True if the renewal asked to extend the quarantine (R8).
    """
    if lease.phase is Phase.ENDED:
        return Step(lease)
    match reply.code:
        case LeaseCode.KILLED | LeaseCode.SWEPT | LeaseCode.DUPLICATE:
            reason = _ENDINGS[reply.code]
            return Step(ended(lease, reason), (Lost(reason),))
        case LeaseCode.LOST_DATA:
            return Step(lease, (Rejoin(),))
    renewal = replace(
        lease,
        phase=Phase.LEASED,
        sent_at=sent_at,
        responded_at=reply.now,
        valid_until=_valid_until(sent_at, reply, config),
        opens_at=now + reply.open_at - reply.now,
        waits_for=reply.waits_for,
        generation=reply.generation,
        token_seen=max(lease.token_seen, reply.token_floor),
        failures=0,
    )
    if lease.phase is Phase.NEW:
        return Step(replace(renewal, first_token=reply.token_floor))
    # Check for a lapse against the old expiry, after which the database may have granted our records to others. REVIVED
    # proves a lapse only within one generation: after data loss, the row may be a stale copy of a lease that was
    # renewed in time.
    may_have_lost_data = reply.generation != lease.generation
    sure_until = lease.valid_until - (config.left_after_break_s() if may_have_lost_data else 0.0)  # R2
    has_lapsed = now >= sure_until or (reply.code is LeaseCode.REVIVED and not may_have_lost_data)
    if may_have_lost_data:
        renewal = replace(renewal, first_token=reply.token_floor)
    if has_lapsed and may_have_lost_data:
        reason = "the lease had lapsed when the database may have lost data"
        return Step(_next_era(renewal, _forfeit_all(lease, now, reason), reconciling=True), (DropHeld(reason),))
    if may_have_lost_data:
        confirm_by, stretch_until = _confirm_window(lease, sent_at, reply, config)
        past = tuple(broken(era, now, confirm_by, stretch_until) for era in _all_eras_ended(lease, now))
        return Step(_next_era(renewal, past, reconciling=True), (Restore(confirm_by),))
    if has_lapsed:
        past = tuple(lapsed(era, now) for era in _all_eras_ended(lease, now))
        return Step(_next_era(renewal, past, reconciling=lease.reconciling), (Verify(),))
    # The local interval encloses both renewals, so any excess on the database's clock counts as a forward jump.
    database_elapsed_s = reply.now - lease.responded_at
    local_elapsed_s = now - lease.sent_at
    stepped_s = max(0.0, database_elapsed_s - local_elapsed_s)
    past = tuple(refreshed(era, sent_at, reply, now, config, more, stepped_s) for era in lease.past)
    return Step(replace(renewal, past=past))


def failed(lease: ShardLease) -> ShardLease:
    """Record a failed renewal. The fences shut automatically at `valid_until`."""
    return replace(lease, failures=lease.failures + 1)


def ended(lease: ShardLease, reason: str) -> ShardLease:
    """End the incarnation's lease. None of its activations can run again."""
    return replace(
        lease,
        phase=Phase.ENDED,
        valid_until=NEVER,
        past=tuple(forfeited(era, reason) for era in lease.past),
        current=forfeited(lease.current, reason),
        reconciling=False,
    )


def observed(lease: ShardLease, token: int) -> ShardLease:
    return lease if token <= lease.token_seen else replace(lease, token_seen=token)


def permission(lease: ShardLease, era: Era) -> float:
    """Return the time until which the era's activations may run."""
    match era.standing:
        case Confirmed():
            return lease.valid_until
        case Unconfirmed(confirm_by=confirm_by):
            return min(lease.valid_until, confirm_by)  # R4
        case _:
            return NEVER


def lenient_permission(lease: ShardLease, era: Era, available_s: float) -> float:
    """Return `permission` for kinds with `guarantee="available"`.

    They keep running for up to `available_s` while ownership is unknown, at the risk of a duplicate activation. They
    stop immediately once the record is known to be lost or owned by another member.
    """
    match era.standing:
        case Confirmed():
            return lease.valid_until + available_s
        case Unconfirmed(confirm_by=confirm_by):
            return min(lease.valid_until, confirm_by) + available_s
        case Unverified(since=since) if lease.phase is Phase.LEASED:
            return since + available_s
        case _:
            return NEVER


def rejection(lease: ShardLease, now: float) -> str | None:
    """Return the reason why this member must not claim now, or None if it may."""
    if lease.phase is Phase.NEW:
        return "the member has no lease yet"
    if lease.phase is Phase.ENDED:
        return "this incarnation of the member has ended"
    if now >= lease.valid_until:
        return "the member could not renew its lease in time"
    if lease.failures >= FAILURES_UNTIL_UNAVAILABLE:
        return f"the storage did not answer the last {lease.failures} renewals"
    return None


def rejects_at(lease: ShardLease) -> float:
    """Return the time from which requests for suspended activations are rejected instead of queued.

    It is infinite while the database responds, because the activations are then resumed or dropped soon.
    """
    if lease.phase is Phase.LEASED and lease.failures >= FAILURES_UNTIL_UNAVAILABLE:
        return lease.valid_until + LAPSED_WAIT_S
    return float("inf")


def next_attempt_at(lease: ShardLease, now: float, config: LeaseConfig) -> float:
    """Return the time of the next renewal: a fixed interval between sends, shortened after a failure."""
    if lease.failures == 0:
        return lease.sent_at + config.renew_interval_s
    return now + min(RETRY_PAUSE_MAX_S, config.renew_interval_s / 4)


def busy_era(lease: ShardLease, window: Unconfirmed, now: float) -> tuple[ShardLease, Era]:
    """Get or create the `Busy` era of this quarantine."""
    confirm_by, stretch_until = window.confirm_by, window.stretch_until
    for era in lease.past:
        if isinstance(era.standing, Busy) and era.standing.confirm_by == confirm_by:
            return lease, era
    made = lease.eras_made + 1
    era = Era(made, Busy(confirm_by, stretch_until, since=now), ended_at=now)
    return replace(lease, past=(*lease.past, era), eras_made=made), era


def retired(lease: ShardLease, number: int) -> ShardLease:
    """Remove the past era `number`, which has no activations left."""
    return replace(lease, past=tuple(era for era in lease.past if era.number != number))


def reconciled(lease: ShardLease, generation: int) -> ShardLease:
    """Record a complete reconciliation pass, unless the `generation` in which it started has ended."""
    return replace(lease, reconciling=False) if lease.generation == generation else lease


def may_be_new(lease: ShardLease, token: int) -> bool:
    """Return True if this member's record with this token may have been granted in the current generation."""
    return token > lease.first_token


def is_settled(lease: ShardLease) -> bool:
    """Return True if nothing is left to reconcile."""
    return not lease.reconciling and not lease.past


def _valid_until(sent_at: float, reply: LeaseReply, config: LeaseConfig) -> float:
    # The database may have granted a shorter lease than requested.
    return sent_at + min(config.ttl_s, reply.expires_at - reply.now) - config.margin_s


def _confirm_window(lease: ShardLease, sent_at: float, reply: LeaseReply, config: LeaseConfig) -> tuple[float, float]:
    """Return the time at which unconfirmed activations must stop, and the limit for extending it.

    The opening time in the reply may be that of a renewal gap, which can end early. The data loss happened after the
    last successful renewal, so the shard stays closed for at least one quarantine from then. Use the earlier time.
    """
    reported_opening = sent_at + (reply.open_at - reply.now)
    closed_at_least_until = lease.sent_at + config.quarantine_s
    confirm_by = min(reported_opening, closed_at_least_until) - config.margin_s
    stretch_until = lease.sent_at + 3 * config.quarantine_s - config.margin_s  # R8
    return confirm_by, stretch_until


def _all_eras_ended(lease: ShardLease, now: float) -> tuple[Era, ...]:
    return (*lease.past, replace(lease.current, ended_at=now))


def _next_era(lease: ShardLease, past: tuple[Era, ...], *, reconciling: bool) -> ShardLease:
    made = lease.eras_made + 1
    return replace(lease, past=past, current=Era(made, Confirmed()), eras_made=made, reconciling=reconciling)


def _forfeit_all(lease: ShardLease, now: float, reason: str) -> tuple[Era, ...]:
    return tuple(forfeited(era, reason) for era in _all_eras_ended(lease, now))
