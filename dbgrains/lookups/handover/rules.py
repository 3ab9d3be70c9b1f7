"""The rules of the handover, as pure functions.

**Tenure.** Rendezvous hashing assigns each identity one owner per view. That alone does not let the owner grant it: a
previous owner may still be running the identity, or be about to grant it. The owner also needs *tenure*, which it has
if

* it has received every member's report for its current view, or
* it has owned the identity in every view it installed since the last view with complete reports.

The second rule lets an owner keep serving while other members come and go. Skipping views is safe: a member that became
the owner in a view we skipped is waiting for our report for that view, which we never send. Two invariants follow:

1. With ordered views, at most one member has tenure of an identity.
2. A member that remains the owner across a view change keeps its tenure.

**Transfer.** A report is sent as a session of numbered chunks over a lossy network. Each chunk is acknowledged before
the next is sent, and the last one is marked. Chunks carry their view, so late ones are harmless.

    the chunk                                     verdict
    --------------------------------------------  ---------------------------------------------------------
    is for an older view                          OLDER: the sender refreshes its view
    is for a newer view                           NEWER: the receiver refreshes its view; the sender resends
    is for a different, unordered view            DIFFERENT: the sender resends until the views agree
    comes from a non-member                       NOT_MEMBER
    is the next in its session                    ACCEPTED
    was already accepted                          DUPLICATE: ignored
    skips a number, or its session is unknown     GAP: the reply has the expected number
    is incremental, but the receiver lacks the    INCOMPLETE: the sender restarts with a full report
    complete report that it builds on

An incremental report is valid only if *both* members went directly from its base view to the current one. Otherwise, an
identity that had a third owner in between would be missed.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

import msgspec

from dbgrains.core.membership.withdrawal import owners_of_kind
from dbgrains.model.placement import SLOTS, Rendezvous, weights_of
from dbgrains.model.topology import NO_VIEW, Age, Member, View, ViewTag, age

VIEWS_MAX: Final = 16
"""Limit on the views that a tenure can span. It spans several while members join faster than handovers complete."""

TOKEN_BITS: Final = 20
"""The low bits of a fencing token, which count grants within one view. The high bits are the view number.

View numbers are millisecond timestamps, so this allows a million grants per millisecond of a view's lifetime, even if
the granting member is gone by the next view. 63 bits last until the year 2248.
"""

CHUNK_COUNT_MAX: Final = 250
"""Limit on the identities in one message: about 8 kB, which takes a millisecond or two to process."""


class Ownership:
    """Maps each identity to its owner in one view, among the `owners_of_kind`."""

    __slots__ = ("_base", "_by_hosts", "_rings", "slots", "view")

    def __init__(self, view: View, slots: int = SLOTS, base: Ownership | None = None) -> None:
        """`base` is the ownership of an earlier view. It only speeds up the computation."""
        self.view = view
        self.slots = slots
        self._rings: dict[str, Rendezvous] = {}
        self._by_hosts: dict[tuple[Member, ...], Rendezvous] = {}
        self._base: dict[str, Rendezvous] = {} if base is None else base._rings

    def owner_of(self, kind: str, identity: str) -> Member | None:
        """The owner of an identity, or None if no member hosts the kind."""
        ring = self._rings.get(kind)
        if ring is None:
            ring = self._ring(kind)
        return ring.owner_of(f"{kind}/{identity}")

    def _ring(self, kind: str) -> Rendezvous:
        hosts = owners_of_kind(self.view.topology, kind)
        ring = self._by_hosts.get(hosts)
        if ring is None:
            ring = self._by_hosts[hosts] = Rendezvous(
                hosts, weights_of(hosts), slots=self.slots, base=self._base.get(kind)
            )
        self._rings[kind] = ring
        return ring


@dataclass(frozen=True, slots=True)
class Tenure:
    """Determines which identities one member may grant."""

    me: str
    now: Ownership
    spanned: tuple[Ownership, ...] = ()
    """The views from the last one with complete reports through the current one. Empty if there was none."""

    missing: frozenset[str] = frozenset()
    """The members whose report for the current view is outstanding."""

    previous: View = NO_VIEW

    @property
    def is_member(self) -> bool:
        return self.me in self.now.view

    def owns(self, kind: str, identity: str) -> bool:
        owner = self.now.owner_of(kind, identity)
        return owner is not None and owner.id == self.me

    def settled(self, kind: str, identity: str) -> bool:
        """True if this member owns the identity and has tenure of it."""
        if not self.owns(kind, identity):
            return False
        if not self.missing:
            return True
        return bool(self.spanned) and self.owned_throughout(kind, identity, self.spanned[:-1])

    def owned_throughout(self, kind: str, identity: str, through: tuple[Ownership, ...]) -> bool:
        for ownership in through:
            owner = ownership.owner_of(kind, identity)
            if owner is None or owner.id != self.me:
                return False
        return True


def install(tenure: Tenure, view: View, waits_for: frozenset[str]) -> Tenure:
    """Return the tenure in a new view, with the reports of `waits_for` outstanding."""
    now = Ownership(view, tenure.now.slots, base=tenure.now)
    spanned: tuple[Ownership, ...] = ()  # without these views, nothing is settled until all reports have arrived
    if tenure.spanned and len(tenure.spanned) < VIEWS_MAX:
        spanned = (*tenure.spanned, now)
    installed = Tenure(tenure.me, now, spanned, waits_for, tenure.now.view)
    return installed if waits_for else _complete(installed)


def with_report_from(tenure: Tenure, member_id: str) -> Tenure:
    """Return the tenure after receiving the complete report of `member_id` for the current view."""
    if member_id not in tenure.missing:
        return tenure
    missing = tenure.missing - {member_id}
    updated = replace(tenure, missing=missing)
    return updated if missing else _complete(updated)


def _complete(tenure: Tenure) -> Tenure:
    return replace(tenure, spanned=(tenure.now,))


# --- tokens -----------------------------------------------------------------------------------------------


def next_token(last: int, view: View, wall: Callable[[], float]) -> int:
    """Return a fencing token larger than `last` and than all tokens granted in older views.

    Unordered views use the wall clock in milliseconds instead, so their tokens increase only as far as clocks agree.
    """
    view_number = view.number or int(wall() * 1000)
    view_floor = view_number << TOKEN_BITS
    return max(last, view_floor) + 1


# --- the receiving side -----------------------------------------------------------------------------------


class Verdict(Enum):
    ACCEPTED = 0
    DUPLICATE = 1
    GAP = 2
    OLDER = 3
    NEWER = 4
    DIFFERENT = 5
    NOT_MEMBER = 6
    INCOMPLETE = 7


BY_AGE: Final[Mapping[Age, Verdict]] = {
    Age.SAME: Verdict.ACCEPTED,
    Age.OLDER: Verdict.OLDER,
    Age.NEWER: Verdict.NEWER,
    Age.DIFFERENT: Verdict.DIFFERENT,
}


@dataclass(frozen=True, slots=True)
class ChunkHeader:
    view: ViewTag
    source: str
    session: int
    number: int
    last: bool
    since: ViewTag | None
    """The base view of an incremental report, which lists only identities with a new owner. None for a full one."""


@dataclass(frozen=True, slots=True)
class SourceProgress:
    """How much of one member's report has arrived."""

    session: int = -1
    expected: int = 0
    """The number of the next chunk in `session`."""
    done: bool = False


NO_PROGRESS: Final = SourceProgress()


@dataclass(frozen=True, slots=True)
class Receipt:
    """The verdict on a chunk, and its sender's resulting progress."""

    verdict: Verdict
    progress: SourceProgress


def check_view(tenure: Tenure, view: ViewTag, source: str) -> Verdict:
    """Compare the view of a message from `source` with ours. Only an ACCEPTED message may be acted on."""
    verdict = BY_AGE[age(view, tenure.now.view.tag)]
    if verdict is Verdict.ACCEPTED and source not in tenure.now.view:
        return Verdict.NOT_MEMBER
    return verdict


def receive_chunk(
    tenure: Tenure, progress: SourceProgress, header: ChunkHeader, *, reported_in: ViewTag | None
) -> Receipt:
    """Decide on a chunk. `reported_in` is the latest view for which its sender's report arrived completely."""
    verdict = check_view(tenure, header.view, header.source)
    if verdict is Verdict.NOT_MEMBER and header.source in tenure.missing:
        # With unordered views, a departed member reports what it still runs.
        verdict = Verdict.ACCEPTED
    if verdict is not Verdict.ACCEPTED:
        return Receipt(verdict, progress)
    # An incremental report lists only the changes since an earlier view. That must be the view that we had just before
    # this one, and we must have the sender's whole report for it.
    is_incremental = header.since is not None
    has_base_report = header.since == tenure.previous.tag and header.since == reported_in
    if is_incremental and not has_base_report:
        return Receipt(Verdict.INCOMPLETE, progress)
    if header.session != progress.session:  # the sender has started its report from the beginning
        progress = SourceProgress(header.session, expected=0, done=progress.done)
        if header.number != 0:
            return Receipt(Verdict.GAP, progress)
    if header.number < progress.expected:
        return Receipt(Verdict.DUPLICATE, progress)
    if header.number > progress.expected:
        return Receipt(Verdict.GAP, progress)
    return Receipt(
        Verdict.ACCEPTED, SourceProgress(header.session, progress.expected + 1, progress.done or header.last)
    )


# --- the sending side -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SendChunk:
    """Send chunk `number` next."""

    number: int


@dataclass(frozen=True, slots=True)
class SendAll:
    """Start a new session with a full report."""


@dataclass(frozen=True, slots=True)
class Resend:
    """Resend the chunk after a backoff. If `refresh`, refresh the view first."""

    refresh: bool


@dataclass(frozen=True, slots=True)
class Finished:
    """The receiver has the whole report."""


type NextStep = SendChunk | SendAll | Resend | Finished


def next_step(verdict: Verdict, number: int, expected: int, *, last: bool) -> NextStep:
    """The sender's next step after the verdict on chunk `number`."""
    match verdict:
        case Verdict.ACCEPTED | Verdict.DUPLICATE:
            return Finished() if last else SendChunk(number + 1)
        case Verdict.GAP:
            return SendChunk(expected)
        case Verdict.INCOMPLETE:
            return SendAll()
        case Verdict.OLDER | Verdict.NOT_MEMBER:
            return Resend(refresh=True)
        case _:
            return Resend(refresh=False)


# --- duplicates -------------------------------------------------------------------------------------------


class DirectoryEntry(msgspec.Struct, frozen=True, gc=False):
    """The location and token of an activation. There is one per identity, so the garbage collector skips them."""

    member_id: str
    token: int


@dataclass(frozen=True, slots=True)
class Merged:
    """The entry to keep, and the entry of a duplicate to deactivate, if any."""

    keep: DirectoryEntry
    end: DirectoryEntry | None = None


def merge(known: DirectoryEntry | None, offered: DirectoryEntry) -> Merged:
    """Resolve two entries for one identity. The older activation wins, so that its in-memory state survives.

    A member never runs an identity twice, so of two entries for the same member, the larger token is simply more
    recent.
    """
    if known is None or known == offered:
        return Merged(offered)
    if known.member_id == offered.member_id:
        return Merged(max(known, offered, key=_age_key))
    older, younger = sorted((known, offered), key=_age_key)
    return Merged(older, end=younger)


def _age_key(entry: DirectoryEntry) -> tuple[int, str]:
    return entry.token, entry.member_id
