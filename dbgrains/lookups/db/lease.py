"""Decides whether this member may act, and with which of its activations. Functions on values, without I/O.

A member holds one lease per shard of the database and renews it. Its activations may act while that lease runs. The
moment at which it ends is kept in a gate (`actor/fence.py`), and this is what happens to a turn then:

    * No new turn starts; messages wait, and requests are refused if the database stays away (`refuses_at`). A turn
      that is running goes on, but its reply and its messages are refused with FencedError, and its fenced writes with
      StateFencedError. With `hard_fence="kill"` one that blocks the event loop ends its process (docs/fencing.md).
    * When the database answers again, the rules below decide for each activation. It resumes, or it is dropped: a turn
      that is at an `await` is cancelled, `on_stopping` is left out, and `on_stopped` runs.
    * Activations of kinds with `guarantee="available"` go on meanwhile, for at most `LeaseConfig.available_s`.

The partition and the consistent-hash lookup have no such leases: there the registration of the member with the provider
decides whether its activations may act.

Two events need such a decision: the lease *lapsed* for a while (another member may have owned our records), or the
database's *history broke* (it may have forgotten our records). For this, activations are grouped in **eras**: all that
were granted, or confirmed, between two such events. At an event the current era ends and takes a *standing*, which says
what its activations may do until the database has answered for each. Activations that are granted or confirmed from
then on belong to the next era. A `Shard` keeps one gate per era, so an event costs the same for one activation and for
a million, and covers those that are just being started.

    Confirmed     they act while the lease runs
    Unconfirmed   history broke under a running lease: they act until `confirm_by`, and are restored meanwhile
    Busy          another live member holds the record: they wait, and are restored when that member releases it
    Unverified    the lease lapsed: they wait until the database shows exactly our record
    Forfeited     they are lost and will be dropped

The rules that keep this safe and make it end, each named where it is applied:

    R1  an activation whose lease lapsed is only verified, never restored: another member may have owned its record in
        between
    R2  lapsed *and* history broken: dropped. Even an exact match may come from an old copy of the data. So claims
        and re-assertions name the generation that the member knows, and the database grants and confirms nothing in any
        other generation. A lease that is nearly over counts as lapsed: it may end on an old primary that still serves
    R3  restoring ends when the shard opens: a record that is missing after that is lost
    R4  unconfirmed activations stop at `confirm_by`, even though the lease is renewed
    R5  after every renewal the member asks again about activations that wait; after twice the quarantine they are
        dropped
    R6  a record that the database lists under our name, and that has no activation here, is released
        (`Reconciler.release_orphans`)
    R7  renew_interval_s < gap_s <= margin_s, checked by `LeaseConfig`: a step of the database's clock that goes
        unnoticed is then smaller than the margin
    R8  while re-assertion is unfinished, renewals ask to keep the shard closed, but only within three quarantines of
        the break. A record without an activation may come from a claim whose answer is still to come, and then
        re-assertion is unfinished too. A record that is older than the present history can't (`may_be_new`). Otherwise
        callers that wait for the shard to open would keep it closed

All times are this machine's boottime in seconds, except where a `LeaseReply` carries the database's.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final, TypeAlias

import msgspec

from dbgrains.config import LAPSED_WAIT_S, LeaseConfig

NEVER: Final = float("-inf")

FAILURES_UNTIL_AWAY: Final = 2
"""Renewals that must fail in a row until the database counts as away. A single failure may be a bad connection."""


# --- answers of the database: `lookups/db/storage` has the calls, `claim_rules` what follows a claim ---------


class LeaseCode(Enum):
    """Answer to JOIN and RENEW."""

    OK = "OK"
    REGEN = "REGEN"
    """Renewed, but the shard's history broke since the generation that the member knew."""
    REVIVED = "REVIVED"
    """Renewed, but the row had run out in between: another member may have owned our records."""
    LOST_DATA = "LOSTDATA"
    """The database forgot this member: no row and another generation. Join again with the same id and nonce."""
    SWEPT = "SWEPT"
    """The row was swept: no row and the same generation. This incarnation is over."""
    KILLED = "KILLED"
    """Other members decided that this incarnation must end."""
    DUPLICATE = "DUP"
    """The id belongs to a process with another nonce."""


@dataclass(frozen=True, slots=True)
class LeaseReply:
    """State of the shard after JOIN or RENEW, on the database's clock (seconds)."""

    code: LeaseCode
    now: float = 0.0
    expires_at: float = 0.0
    open_at: float = 0.0
    """New grants are possible from here on; in the past while the shard is open."""
    generation: int = 0
    """Changes at every discontinuity of the shard's history."""
    token_floor: int = 0
    """The largest token of the shard so far."""
    view: int = 0
    """Counts joins, leaves and kills."""
    waits_for: str = field(default="", compare=False)
    """A member that has stopped renewing, if the shard is closed until its lease has certainly ended. There may be more
    of them."""


class Claimed(msgspec.Struct, frozen=True, gc=False):
    """The record is ours. `previous` owned it before ('' for none)."""

    token: int
    previous: str


@dataclass(frozen=True, slots=True)
class Held:
    """A member with a running lease owns the record."""

    token: int
    member_id: str
    address: str
    lease_left_s: float = field(default=0.0, compare=False)
    """Time that its lease runs if it is not renewed. No other member can have the record before that."""


@dataclass(frozen=True, slots=True)
class Quarantined:
    """The shard is closed for new grants for this long."""

    remaining_s: float
    reason: str = ""
    """Empty for the common one: the storage may have lost leases."""


@dataclass(frozen=True, slots=True)
class NoLease:
    """Our own lease row is missing, expired, killed, or of another history than we know: renew first."""


@dataclass(frozen=True, slots=True)
class StaleRequest:
    """A late duplicate of an older attempt; the newer one already claimed `token`."""

    token: int


@dataclass(frozen=True, slots=True)
class Corrupt:
    """The key of this record holds something else than a record. The other records of the batch are unharmed."""

    detail: str


ClaimReply: TypeAlias = Claimed | Held | Quarantined | NoLease | StaleRequest | Corrupt


class ReassertCode(Enum):
    """The result for a record that its owner re-asserted."""

    LOST = 0
    MINE = 1
    RESTORED = 2
    BUSY = 3
    """Another live member holds it: stay suspended and ask again."""


# --- eras, and their standing after an event -------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Confirmed:
    """The records exist in the present history, and the lease has not lapsed since."""


@dataclass(frozen=True, slots=True)
class Unconfirmed:
    """History broke while the lease ran. No member can be granted the identities before the shard opens."""

    confirm_by: float
    """A margin before the shard can open (R4)."""

    stretch_until: float
    """Latest time to which `confirm_by` may move when the closed window is stretched (R8)."""


@dataclass(frozen=True, slots=True)
class Busy:
    """Like `Unconfirmed`, but another live member holds the record, so the activations wait until the record is ours
    again."""

    confirm_by: float
    stretch_until: float
    since: float


@dataclass(frozen=True, slots=True)
class Unverified:
    """The permission of the activations lapsed at some moment before `since`."""

    since: float


@dataclass(frozen=True, slots=True)
class Forfeited:
    """Lost for good: nothing can prove any more that the records are ours."""

    reason: str


EraStanding: TypeAlias = Confirmed | Unconfirmed | Busy | Unverified | Forfeited


@dataclass(frozen=True, slots=True)
class Era:
    """Activations of one shard that were granted or confirmed between two events, and their common standing.

    Numbers are never used twice.
    """

    number: int
    standing: EraStanding
    ended_at: float = NEVER
    """Time at which the era stopped taking new activations; NEVER while it is the current one."""


class Mode(Enum):
    """Way to settle the activations of an era."""

    RESTORE = "restore"
    VERIFY = "verify"
    DROP = "drop"


def mode_of(era: Era, now: float, config: LeaseConfig) -> Mode:
    """Choose what to ask the database about the era's activations now."""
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
    """The activation moves to the era in which the question was sent."""
    WAIT = "wait"
    """The activation moves to the busy era."""
    DROP = "drop"


def verdict(code: ReassertCode) -> Verdict:
    """Translate an answer to REASSERT into the decision about the activation."""
    match code:
        case ReassertCode.MINE | ReassertCode.RESTORED:
            return Verdict.KEEP
        case ReassertCode.BUSY:
            return Verdict.WAIT
        case ReassertCode.LOST:
            return Verdict.DROP


def forfeited(era: Era, reason: str) -> Era:
    """The era as forfeited. If it was forfeited before, the first reason stays."""
    return era if isinstance(era.standing, Forfeited) else replace(era, standing=Forfeited(reason))


def broken(era: Era, now: float, confirm_by: float, stretch_until: float) -> Era:
    """The era after history broke under a running lease."""
    match era.standing:
        case Confirmed():
            return replace(era, standing=Unconfirmed(confirm_by, stretch_until))
        case Unconfirmed(confirm_by=until) if now < until:
            return replace(era, standing=Unconfirmed(confirm_by, stretch_until))
        case Busy(confirm_by=until, since=since) if now < until:
            return replace(era, standing=Busy(confirm_by, stretch_until, since))
        case _:
            # R2, for an era that had lapsed by itself: past its confirm_by, or not verified since an earlier lapse.
            return forfeited(era, "its permission had lapsed when the database's history broke")


def lapsed(era: Era, now: float) -> Era:
    """The era after the lease lapsed within one history (R1)."""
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
    """A past era after an ordinary renewal. Its window moves with the shard's window, or has passed."""
    match era.standing:
        case Unconfirmed(confirm_by=until) if now >= until:
            return replace(era, standing=Unverified(since=now))  # R4, and then R1: its permission lapsed by itself
        case Busy(confirm_by=until, since=since) if now >= until:
            return replace(era, standing=Unverified(since))
        case Unconfirmed(until, stretch_until) | Busy(until, stretch_until):
            moved = _moved(until - stepped_s, stretch_until - stepped_s, sent_at, reply, now, config, more)
            return replace(
                era, standing=replace(era.standing, confirm_by=moved, stretch_until=stretch_until - stepped_s)
            )
        case _:
            return era


def _moved(
    until: float, stretch_until: float, sent_at: float, reply: LeaseReply, now: float, config: LeaseConfig, more: bool
) -> float:
    """`confirm_by` after a renewal. The caller has subtracted by how much the database's clock was set forward."""
    closed_s = reply.open_at - reply.now
    if now + closed_s - config.margin_s < until:
        return sent_at + closed_s - config.margin_s  # the shard opens earlier than expected
    if more:  # R8: the renewal stretched the window to a whole ttl
        return max(until, min(sent_at + min(closed_s, config.ttl_s) - config.margin_s, stretch_until))
    return until


# --- the lease, and its changes --------------------------------------------------------------------------


_FIRST: Final = Era(1, Confirmed())


class Phase(Enum):
    """The phases of an incarnation's lease on one shard."""

    NEW = "new"
    LEASED = "leased"
    """Joined. Whether it may act at a moment is `permission`, not this."""
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class ShardLease:
    """All that a member knows of its lease on one shard."""

    phase: Phase = Phase.NEW
    sent_at: float = NEVER
    """Time at which the last answered renewal left: the lease counts from here, not from the reply."""

    answered_at: float = NEVER
    """The database's clock at the last answered renewal."""

    valid_until: float = NEVER
    opens_at: float = NEVER
    """Latest time at which the shard grants new records, by its last answer. In the past while the shard is open."""

    waits_for: str = ""
    """The member whose lease has to end before that, by the last answer; '' if the shard is closed for another reason.
    """

    generation: int = 0
    token_seen: int = 0
    """The largest token ever observed. The database never grants a token below it."""

    first_token: int = 0
    """The shard's largest token when its present history began for this member. Grants since then have larger tokens,
    because claims name the generation that they were made in."""

    failures: int = 0
    """Renewals in a row without an answer."""

    reconciling: bool = False
    """History broke, and not every record of ours is accounted for yet."""

    current: Era = _FIRST
    past: tuple[Era, ...] = ()
    """Eras that still have activations to settle."""

    eras_made: int = 1


@dataclass(frozen=True, slots=True)
class Rejoin:
    """The database forgot this member. JOIN again with the same id and nonce, and treat the answer as the renewal's."""


@dataclass(frozen=True, slots=True)
class Restore:
    """History broke under a running lease. Activations go on, and must be restored before `confirm_by`."""

    confirm_by: float


@dataclass(frozen=True, slots=True)
class Verify:
    """The lease had lapsed. Activations wait until each is verified."""


@dataclass(frozen=True, slots=True)
class DropHeld:
    """All activations so far are lost."""

    reason: str


@dataclass(frozen=True, slots=True)
class Lost:
    """This incarnation is over: the cluster does not accept it any more."""

    reason: str


Action: TypeAlias = Rejoin | Restore | Verify | DropHeld | Lost


@dataclass(frozen=True, slots=True)
class Step:
    """The lease after an event, and the actions that must follow beside moving the gates to `permission`."""

    lease: ShardLease
    actions: tuple[Action, ...] = ()


_ENDINGS: Final = {
    LeaseCode.KILLED: "the cluster decided that this member must end (its lease row is marked killed)",
    LeaseCode.SWEPT: "its lease ran out so long ago that its row was removed",
    LeaseCode.DUPLICATE: "another process uses the same member id",
}


def renewed(
    lease: ShardLease, sent_at: float, reply: LeaseReply, now: float, config: LeaseConfig, *, more: bool = False
) -> Step:
    """The lease after the answer to a JOIN or RENEW that left at `sent_at`. `now` is when the answer is looked at.

    `more`: the renewal has asked to keep the shard closed, because re-assertion is unfinished (R8).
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
        answered_at=reply.now,
        valid_until=_valid_until(sent_at, reply, config),
        opens_at=now + reply.open_at - reply.now,
        waits_for=reply.waits_for,
        generation=reply.generation,
        token_seen=max(lease.token_seen, reply.token_floor),
        failures=0,
    )
    if lease.phase is Phase.NEW:
        return Step(replace(renewal, first_token=reply.token_floor))
    # Compared before the gates move: no activation has acted since `valid_until`, and the database may have granted our
    # records to another member at any time after that.
    # REVIVED (the row had run out) proves a lapse only within one history. In another history the row may be an older
    # picture of a row that was renewed in time.
    has_broken = reply.generation != lease.generation
    sure_until = lease.valid_until - (config.left_after_break_s() if has_broken else 0.0)  # R2
    has_lapsed = now >= sure_until or (reply.code is LeaseCode.REVIVED and not has_broken)
    if has_broken:
        renewal = replace(renewal, first_token=reply.token_floor)
    if has_lapsed and has_broken:
        reason = "the lease had lapsed when the database's history broke"
        return Step(_next_era(renewal, _forfeit_all(lease, now, reason), reconciling=True), (DropHeld(reason),))
    if has_broken:
        confirm_by, stretch_until = _confirm_window(lease, sent_at, reply, config)
        past = tuple(broken(era, now, confirm_by, stretch_until) for era in _all(lease, now))
        return Step(_next_era(renewal, past, reconciling=True), (Restore(confirm_by),))
    if has_lapsed:
        past = tuple(lapsed(era, now) for era in _all(lease, now))
        return Step(_next_era(renewal, past, reconciling=lease.reconciling), (Verify(),))
    stepped_s = max(0.0, (reply.now - lease.answered_at) - (now - lease.sent_at))
    past = tuple(refreshed(era, sent_at, reply, now, config, more, stepped_s) for era in lease.past)
    return Step(replace(renewal, past=past))


def failed(lease: ShardLease) -> ShardLease:
    """The lease after a renewal without an answer. The gates shut by themselves, at `valid_until`."""
    return replace(lease, failures=lease.failures + 1)


def ended(lease: ShardLease, reason: str) -> ShardLease:
    """The lease of an incarnation that is over. None of its activations ever acts again."""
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
    """The time until which the era's activations may act."""
    match era.standing:
        case Confirmed():
            return lease.valid_until
        case Unconfirmed(confirm_by=confirm_by):
            return min(lease.valid_until, confirm_by)  # R4
        case _:
            return NEVER


def lenient_permission(lease: ShardLease, era: Era, available_s: float) -> float:
    """Return the same as `permission`, for kinds with `guarantee="available"`.

    Their activations go on for at most `available_s` while it is merely unknown whether they may, at the price of two
    activations in that time. If the record is known to be lost or to belong to another member, they stop at once, as
    all activations do.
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


def refusal(lease: ShardLease, now: float) -> str | None:
    """The reason why this member must not claim now, or None if it may."""
    if lease.phase is Phase.NEW:
        return "the member has no lease yet"
    if lease.phase is Phase.ENDED:
        return "this incarnation of the member has ended"
    if now >= lease.valid_until:
        return "the member could not renew its lease in time"
    if lease.failures >= FAILURES_UNTIL_AWAY:
        return f"the storage did not answer the last {lease.failures} renewals"
    return None


def refuses_at(lease: ShardLease) -> float:
    """The time from which requests for suspended activations are refused instead of waiting.

    Infinite while the database answers. When it answers again, requests wait within their deadlines, because it is soon
    decided what becomes of the activations.
    """
    if lease.phase is Phase.LEASED and lease.failures >= FAILURES_UNTIL_AWAY:
        return lease.valid_until + LAPSED_WAIT_S
    return float("inf")


def next_attempt_at(lease: ShardLease, now: float, config: LeaseConfig) -> float:
    """The time of the next renewal: a fixed rhythm from send to send, quicker while the database does not answer."""
    if lease.failures == 0:
        return lease.sent_at + config.renew_interval_s
    return now + min(0.2, config.renew_interval_s / 4)


def busy_era(lease: ShardLease, window: Unconfirmed, now: float) -> tuple[ShardLease, Era]:
    """The era for unconfirmed activations whose record another live member holds. There is one per closed window."""
    confirm_by, stretch_until = window.confirm_by, window.stretch_until
    for era in lease.past:
        if isinstance(era.standing, Busy) and era.standing.confirm_by == confirm_by:
            return lease, era
    made = lease.eras_made + 1
    era = Era(made, Busy(confirm_by, stretch_until, since=now), ended_at=now)
    return replace(lease, past=(*lease.past, era), eras_made=made), era


def retired(lease: ShardLease, number: int) -> ShardLease:
    """The lease without the past era `number`, which has no activations left."""
    return replace(lease, past=tuple(era for era in lease.past if era.number != number))


def reconciled(lease: ShardLease, generation: int) -> ShardLease:
    """The lease after a pass that settled all activations and released the orphans. It began in `generation`."""
    return replace(lease, reconciling=False) if lease.generation == generation else lease


def may_be_new(lease: ShardLease, token: int) -> bool:
    """True if a record under our name with this token may have been granted in the present history."""
    return token > lease.first_token


def is_settled(lease: ShardLease) -> bool:
    """True if nothing of an event is left to do."""
    return not lease.reconciling and not lease.past


def _valid_until(sent_at: float, reply: LeaseReply, config: LeaseConfig) -> float:
    # The row may have got less time than we asked for.
    return sent_at + min(config.ttl_s, reply.expires_at - reply.now) - config.margin_s


def _confirm_window(lease: ShardLease, sent_at: float, reply: LeaseReply, config: LeaseConfig) -> tuple[float, float]:
    """Return when unconfirmed activations must stop, and the latest time to which that may be stretched.

    The reply says when the shard opens. But that may be the end of a gap window, which can close early. The break
    itself came after the last answered renewal, so the shard stays closed for at least one quarantine from there in any
    case. The earlier of the two times counts.
    """
    confirm_by = min(sent_at + (reply.open_at - reply.now), lease.sent_at + config.quarantine_s) - config.margin_s
    return confirm_by, lease.sent_at + 3 * config.quarantine_s - config.margin_s


def _all(lease: ShardLease, now: float) -> tuple[Era, ...]:
    return (*lease.past, replace(lease.current, ended_at=now))


def _next_era(lease: ShardLease, past: tuple[Era, ...], *, reconciling: bool) -> ShardLease:
    made = lease.eras_made + 1
    return replace(lease, past=past, current=Era(made, Confirmed()), eras_made=made, reconciling=reconciling)


def _forfeit_all(lease: ShardLease, now: float, reason: str) -> tuple[Era, ...]:
    return tuple(forfeited(era, reason) for era in _all(lease, now))
