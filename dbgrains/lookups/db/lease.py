"""The lease state machine: pure functions that decide which activations of this member may run, and until when.
Activations are grouped in *eras*. An era ends when the lease *lapses* (expires before it is renewed) or the database
may have lost data. After data loss the database grants nothing during a *quarantine*, so that owners can restore their
records. R1 to R8 in comments are the rules at the end of this docstring.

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
its *ownership*, which applies until the database has confirmed each activation and so moved it to a newer era. `Shard`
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
    R6  A record that names this member but has no activation is released (`orphans`).
    R7  renew_interval_s < gap_s <= margin_s, checked by `LeaseConfig`. An undetected jump of the database's clock is
        then smaller than the margin.
    R8  While re-assertion is unfinished, renewals extend the quarantine, up to three quarantines after the data loss.
        It is also unfinished while a record without an activation may belong to an in-flight claim. Records from an
        earlier generation cannot; otherwise callers waiting for the quarantine to end would prolong it.

All times are this machine's boottime in seconds, except in `LeaseReply`, which uses the database's clock.
"""

from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final, NamedTuple

import msgspec

from dbgrains.config import LAPSED_WAIT_S, LeaseConfig

NEVER: Final = float("-inf")
"""A time before all others. An activation that may run until NEVER is suspended."""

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


class Renewal(NamedTuple):
    """A successful JOIN or RENEW. The database handled it at an unknown time between `sent_at` and `received_at`."""

    sent_at: float
    reply: LeaseReply
    received_at: float
    extends_quarantine: bool

    @property
    def quarantine_left_s(self) -> float:
        """Time until the shard opens, when the database replied. Negative if it is open."""
        return self.reply.open_at - self.reply.now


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


type ClaimReply = Claimed | Held | Quarantined | NoLease | StaleRequest | Corrupt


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
    """The deadline for restoring the records: `LeaseConfig.margin_s` before the quarantine can end (R4)."""

    confirm_by_max: float
    """Upper bound for `confirm_by` when the quarantine is extended (R8)."""


@dataclass(frozen=True, slots=True)
class Busy:
    """Like `Unconfirmed`, but suspended, because another live member holds the record."""

    confirm_by: float
    confirm_by_max: float
    since: float


@dataclass(frozen=True, slots=True)
class Unverified:
    """The activations' permission to run expired at some time before `since`."""

    since: float


@dataclass(frozen=True, slots=True)
class Forfeited:
    """Ownership of the records can no longer be proved."""

    reason: str


type Ownership = Confirmed | Unconfirmed | Busy | Unverified | Forfeited


@dataclass(frozen=True, slots=True)
class Era:
    """The activations of one shard that were granted or confirmed between two events. Numbers are never reused."""

    number: int
    ownership: Ownership
    ended_at: float = NEVER
    """Time at which the era stopped taking new activations; NEVER while it is the current one."""


class Mode(Enum):
    """The way to reconcile the activations of an era."""

    RESTORE = "restore"
    """Recreate the records that are missing."""
    VERIFY = "verify"
    """Keep only the activations whose records still exist."""
    DROP = "drop"


def mode_of(era: Era, now: float, config: LeaseConfig) -> Mode:
    """Choose whether an era's activations may recreate missing records, may only verify existing ones, or are dropped.

    Data loss leaves an era `Unconfirmed`, a lapse leaves it `Unverified`, and both together `Forfeited`. Activations
    whose records another member holds after data loss move to a `Busy` era. The order of the cases matters for `Busy`:
    its suspension is limited even while it could restore.
    """
    match era.ownership:
        case Forfeited():
            return Mode.DROP
        case Busy(since=suspended_at) | Unverified(since=suspended_at) if now - suspended_at > 2 * config.quarantine_s:
            return Mode.DROP  # they must not stay suspended forever (R5)
        case Unconfirmed(confirm_by=confirm_by) | Busy(confirm_by=confirm_by) if now < confirm_by:
            return Mode.RESTORE  # the quarantine still keeps other members from claiming the identities
        case _:
            # Another member may have claimed an identity, changed its state and released it. Restoring that record
            # would resume an activation with stale state, so only an existing record proves ownership (R1, R3).
            return Mode.VERIFY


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
    return era if isinstance(era.ownership, Forfeited) else replace(era, ownership=Forfeited(reason))


def after_data_loss(era: Era, now: float, deadlines: Unconfirmed) -> Era:
    """Return what becomes of an era when the database may have lost data, but the lease is still valid.

    If no other member can have claimed its identities, the era may restore its records within `deadlines`, which come
    from the new quarantine. Otherwise it is forfeited, and its activations will be dropped.
    """
    match era.ownership:
        case Confirmed():
            return replace(era, ownership=deadlines)
        # In the next two cases, data was lost again during a quarantine. The shard has not opened in between, so the
        # records can still be restored.
        case Unconfirmed(confirm_by=confirm_by) if now < confirm_by:
            return replace(era, ownership=deadlines)
        case Busy(confirm_by=confirm_by, since=suspended_at) if now < confirm_by:
            return replace(era, ownership=Busy(deadlines.confirm_by, deadlines.confirm_by_max, suspended_at))
        case _:
            # Other members may have claimed these identities, and the lost data may have been the only evidence (R2).
            return forfeited(era, "it was still unconfirmed when the database may have lost data")


def after_lapse(era: Era, now: float) -> Era:
    """Return the era after other members had a chance to claim its identities: suspended until verified (R1)."""
    match era.ownership:
        case Confirmed() | Unconfirmed():
            return replace(era, ownership=Unverified(since=now))
        case Busy(since=suspended_at):
            return replace(era, ownership=Unverified(since=suspended_at))
        case _:
            return era  # it already awaits verification, or will be dropped


def after_renewal(era: Era, renewal: Renewal, clock_jump_s: float, config: LeaseConfig) -> Era:
    """Return a past era after an ordinary renewal, with the deadline for restoring its records brought up to date.

    That deadline, `confirm_by`, must stay before the end of the quarantine, when other members can claim the records.
    """
    ownership = era.ownership
    if not isinstance(ownership, Unconfirmed | Busy):
        return era  # it has no records to restore
    if renewal.received_at >= ownership.confirm_by:
        return after_lapse(era, renewal.received_at)  # other members may now claim the records, as after a lapse (R4)

    # If the database's clock has jumped forward, the quarantine can end that much sooner.
    confirm_by = ownership.confirm_by - clock_jump_s
    confirm_by_max = ownership.confirm_by_max - clock_jump_s
    confirm_by = _adjust_restore_deadline(confirm_by, confirm_by_max, renewal, config)
    return replace(era, ownership=replace(ownership, confirm_by=confirm_by, confirm_by_max=confirm_by_max))


def _adjust_restore_deadline(confirm_by: float, confirm_by_max: float, renewal: Renewal, config: LeaseConfig) -> float:
    """Return the deadline for restoring records, `confirm_by`, adjusted to the quarantine that a renewal reports.

    The deadline must stay a safety margin before the end of the quarantine. The database measured the remaining time at
    some point between request and reply, so a new deadline is counted from the request, which is never too late.
    """
    left_s = renewal.quarantine_left_s
    earliest_end = renewal.sent_at + left_s
    latest_end = renewal.received_at + left_s
    # Compare with the latest end, so that network latency alone never shortens the deadline.
    if latest_end - config.margin_s < confirm_by:
        return earliest_end - config.margin_s
    if renewal.extends_quarantine:
        # We asked for more time to restore records. The database grants at most one TTL per renewal, so rely on no
        # more than that, even if the reply reports more.
        extended = renewal.sent_at + min(left_s, config.ttl_s) - config.margin_s
        capped = min(extended, confirm_by_max)
        return max(confirm_by, capped)  # an extension never shortens the deadline
    return confirm_by


# --- lease transitions ---


_FIRST_ERA: Final = Era(1, Confirmed())


class Phase(Enum):
    """The phases of an incarnation's lease on one shard."""

    NEW = "new"
    LEASED = "leased"
    """Joined. The lease may have expired since: see `may_run_until`."""
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class ShardLease:
    """A member's view of its lease on one shard."""

    phase: Phase = Phase.NEW
    sent_at: float = NEVER
    """Send time of the last successful renewal. The lease is measured from the request, not the reply."""

    database_time: float = NEVER
    """The database's clock at the last successful renewal."""

    valid_until: float = NEVER
    opens_at: float = NEVER
    """Upper bound for the end of the quarantine, as of the last reply. In the past while the shard is open."""

    waits_for: str = ""
    """The member whose lease must expire before the shard opens, or ''."""

    generation: int = 0
    """Changes whenever the shard may have lost data. A new generation always starts a new era, but so does a lapse."""

    token_seen: int = 0
    """The largest token ever observed. The database never grants a token below it."""

    token_at_generation_start: int = 0
    """The shard's highest token when this member first saw the current generation. Later grants have higher tokens,
    because claims carry their generation.
    """

    failures: int = 0
    """Consecutive failed renewals."""

    reconciling: bool = False
    """True after data loss, until each record of this member is restored, found lost or released. A lapse alone does
    not set it. While it is set, renewals extend the quarantine (R8).
    """

    current: Era = _FIRST_ERA
    past: tuple[Era, ...] = ()
    """Ended eras that may still have activations."""

    last_era_number: int = 1

    @property
    def eras(self) -> tuple[Era, ...]:
        return (*self.past, self.current)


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
class DropAll:
    """All existing activations must be dropped."""

    reason: str


@dataclass(frozen=True, slots=True)
class Lost:
    """The cluster no longer accepts this incarnation."""

    reason: str


type Action = Rejoin | Restore | Verify | DropAll | Lost


@dataclass(frozen=True, slots=True)
class Step:
    """The lease after an event, and the actions to take in addition to updating the fences."""

    lease: ShardLease
    actions: tuple[Action, ...] = ()


_REASONS_FOR_FINAL_CODES: Final = {
    LeaseCode.KILLED: "the cluster blocked this member (its lease row is marked killed)",
    LeaseCode.SWEPT: "its lease expired so long ago that its row was removed",
    LeaseCode.DUPLICATE: "another process uses the same member id",
}


def renewed(
    lease: ShardLease,
    sent_at: float,
    reply: LeaseReply,
    now: float,
    config: LeaseConfig,
    *,
    extends_quarantine: bool = False,
) -> Step:
    """Apply the reply to a JOIN or RENEW that was sent at `sent_at` and is processed at `now`.

    Returns the new lease, and the actions that the caller must take. `extends_quarantine` is True if the request asked
    for more time to restore records.
    """
    if lease.phase is Phase.ENDED:
        return Step(lease)  # a late reply must not revive the lease
    if reply.code in _REASONS_FOR_FINAL_CODES:
        reason = _REASONS_FOR_FINAL_CODES[reply.code]
        return Step(ended(lease, reason), (Lost(reason),))
    if reply.code is LeaseCode.LOST_DATA:
        return Step(lease, (Rejoin(),))  # the database lost the lease itself, so nothing was renewed

    renewal = Renewal(sent_at, reply, now, extends_quarantine)
    if lease.phase is Phase.NEW:
        return Step(_extended(lease, renewal, config))  # the first lease has no activations to check
    may_have_lost_data = reply.generation != lease.generation
    if may_have_lost_data:
        return _renewed_after_data_loss(lease, renewal, config)
    return _renewed_without_data_loss(lease, renewal, config)


def _renewed_without_data_loss(lease: ShardLease, renewal: Renewal, config: LeaseConfig) -> Step:
    """Extend the lease. If it had lapsed, suspend the existing activations until their records are verified.

    To suspend them, all eras end, and a new, empty one takes the activations that are granted or verified from now on.
    """
    now = renewal.received_at
    extended = _extended(lease, renewal, config)

    expired_locally = now >= lease.valid_until
    expired_in_database = renewal.reply.code is LeaseCode.REVIVED
    if expired_locally or expired_in_database:
        # The database may have granted our records to other members since the expiry.
        past = tuple(after_lapse(era, now) for era in _all_eras_ended(lease, now))
        return Step(_with_new_era(extended, past), (Verify(),))

    # This is the usual case. `past` is empty, unless an earlier lapse or data loss is still being reconciled.
    clock_jump_s = _database_clock_jump_s(lease, renewal)
    past = tuple(after_renewal(era, renewal, clock_jump_s, config) for era in lease.past)
    return Step(replace(extended, past=past))


def _renewed_after_data_loss(lease: ShardLease, renewal: Renewal, config: LeaseConfig) -> Step:
    """Extend the lease after the database may have lost data, and decide what happens to the existing activations.

    If we held the lease throughout, those whose ownership was confirmed keep running while we write their records back
    (`after_data_loss` decides for each era). Otherwise all are dropped. Later activations start in a new era.
    """
    now = renewal.received_at
    extended = replace(_extended(lease, renewal, config), reconciling=True)
    existing_eras = _all_eras_ended(lease, now)

    # After a failover, the old primary may serve other members for a while, but no longer gets our renewals. If our
    # previous lease expires during that time, it can grant our identities to them, so that counts as a lapse too.
    # Only our clock decides: the lease row on the new primary may be a stale copy.
    required_lease_left_s = config.left_after_break_s()
    may_have_lapsed = now >= lease.valid_until - required_lease_left_s
    if may_have_lapsed:
        # Other members may have claimed our identities, and the lost data may have been the only evidence (R2).
        reason = "the lease had lapsed when the database may have lost data"
        past = tuple(forfeited(era, reason) for era in existing_eras)
        return Step(_with_new_era(extended, past), (DropAll(reason),))

    deadlines = _restore_deadlines(lease, renewal, config)
    past = tuple(after_data_loss(era, now, deadlines) for era in existing_eras)
    return Step(_with_new_era(extended, past), (Restore(deadlines.confirm_by),))


def _extended(lease: ShardLease, renewal: Renewal, config: LeaseConfig) -> ShardLease:
    """Return the lease with its new expiry, and with the shard's state from the reply. The eras are unchanged.

    Network delay must err on the safe side. So the expiry is counted from the request, which is never too late, and the
    end of the quarantine from the reply, which is never too early.
    """
    reply = renewal.reply
    is_new_generation = lease.phase is Phase.NEW or reply.generation != lease.generation
    if is_new_generation:
        # Remember the highest token so far, to tell later grants from the records that predate a data loss.
        lease = replace(lease, generation=reply.generation, token_at_generation_start=reply.token_floor)
    return replace(
        lease,
        phase=Phase.LEASED,
        sent_at=renewal.sent_at,
        database_time=reply.now,
        valid_until=_valid_until(renewal.sent_at, reply, config),
        opens_at=renewal.received_at + reply.open_at - reply.now,  # from the database's clock to ours
        waits_for=reply.waits_for,
        token_seen=max(lease.token_seen, reply.token_floor),
        failures=0,
    )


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
    """Return the lease with `token` recorded, if it is the highest fencing token so far."""
    return lease if token <= lease.token_seen else replace(lease, token_seen=token)


def may_run_until(lease: ShardLease, era: Era) -> float:
    """Return the time until which the era's activations may run."""
    match era.ownership:
        case Confirmed():
            return lease.valid_until
        case Unconfirmed(confirm_by=confirm_by):
            return min(lease.valid_until, confirm_by)  # renewals alone do not keep them running (R4)
        case _:
            return NEVER  # another member may own the records, so the activations are suspended


def may_run_leniently_until(lease: ShardLease, era: Era, available_s: float) -> float:
    """Return `may_run_until` for kinds with `guarantee="available"`.

    They keep running for up to `available_s` while ownership is unknown, at the risk of a duplicate activation. They
    stop immediately once the record is known to be lost or owned by another member.
    """
    match era.ownership:
        case Confirmed():
            return lease.valid_until + available_s
        case Unconfirmed(confirm_by=confirm_by):
            return min(lease.valid_until, confirm_by) + available_s
        case Unverified(since=since) if lease.phase is Phase.LEASED:  # renewed after a lapse, but not yet verified
            return since + available_s
        case _:
            return NEVER


def reason_not_to_claim(lease: ShardLease, now: float) -> str | None:
    """Return the reason why this member must not claim now, or None if it may."""
    if lease.phase is Phase.NEW:
        return "the member has no lease yet"
    if lease.phase is Phase.ENDED:
        return "the member has left the cluster or was blocked"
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
    return now + retry_delay_s(config)


def retry_delay_s(config: LeaseConfig) -> float:
    """Return the delay before a failed JOIN or RENEW is retried."""
    return min(RETRY_PAUSE_MAX_S, config.renew_interval_s / 4)


def busy_era(lease: ShardLease, deadlines: Unconfirmed, now: float) -> tuple[ShardLease, Era]:
    """Get or create the era that suspends activations whose records another live member holds.

    They keep their `deadlines` for restoring the records. Returns the lease that contains the era, and the era.
    """
    for era in lease.past:
        if isinstance(era.ownership, Busy) and era.ownership.confirm_by == deadlines.confirm_by:
            return lease, era
    number = lease.last_era_number + 1
    era = Era(number, Busy(deadlines.confirm_by, deadlines.confirm_by_max, since=now), ended_at=now)
    return replace(lease, past=(*lease.past, era), last_era_number=number), era


def retired(lease: ShardLease, number: int) -> ShardLease:
    """Remove the past era `number`, which has no activations left."""
    return replace(lease, past=tuple(era for era in lease.past if era.number != number))


def reconciled(lease: ShardLease, generation: int) -> ShardLease:
    """Record a complete reconciliation pass, unless the `generation` in which it started has ended."""
    return replace(lease, reconciling=False) if lease.generation == generation else lease


def may_be_of_this_generation(lease: ShardLease, token: int) -> bool:
    """Return True if this member's record with this token may have been granted in the current generation."""
    return token > lease.token_at_generation_start


def is_settled(lease: ShardLease) -> bool:
    """Return True if nothing is left to reconcile."""
    return not lease.reconciling and not lease.past


def _valid_until(sent_at: float, reply: LeaseReply, config: LeaseConfig) -> float:
    """Return the local expiry of the lease, which is a safety margin before the database can consider it expired."""
    granted_s = reply.expires_at - reply.now  # this can be less than the requested TTL
    return sent_at + min(config.ttl_s, granted_s) - config.margin_s


def _database_clock_jump_s(lease: ShardLease, renewal: Renewal) -> float:
    """Return how far the database's clock has at least jumped forward since the previous renewal.

    If 1 s passed here from the previous request to this reply, but the replies are dated 3 s apart, it jumped by 2 s.
    """
    database_elapsed_s = renewal.reply.now - lease.database_time
    local_elapsed_s = renewal.received_at - lease.sent_at
    return max(0.0, database_elapsed_s - local_elapsed_s)


def _restore_deadlines(lease: ShardLease, renewal: Renewal, config: LeaseConfig) -> Unconfirmed:
    """Return the deadline for restoring records after data loss, and the limit up to which renewals can extend it.

    The records must be back before the shard opens to other members' claims. The reply alone cannot tell when that is:
    a shard also closes when renewals are late, and then may open sooner than it reported. But the data was lost after
    the previous renewal, so one full quarantine from then is certain. The earlier of the two times is safe.
    """
    reported_opening = renewal.sent_at + renewal.quarantine_left_s
    closed_at_least_until = lease.sent_at + config.quarantine_s
    confirm_by = min(reported_opening, closed_at_least_until) - config.margin_s
    # Renewals can extend the quarantine, but only to three times its length (R8).
    confirm_by_max = lease.sent_at + 3 * config.quarantine_s - config.margin_s
    return Unconfirmed(confirm_by, confirm_by_max)


def _all_eras_ended(lease: ShardLease, now: float) -> tuple[Era, ...]:
    """Return all eras, with the current one ended at `now`."""
    return (*lease.past, replace(lease.current, ended_at=now))


def _with_new_era(lease: ShardLease, past: tuple[Era, ...]) -> ShardLease:
    number = lease.last_era_number + 1
    return replace(lease, past=past, current=Era(number, Confirmed()), last_era_number=number)
