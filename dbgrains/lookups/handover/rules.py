"""Rules for changing owners without a database. Functions on values, without I/O; `handover` sends the messages.

**Ownership and tenure.** Rendezvous hashing names one owner of an identity per view. That alone does not allow the
owner to act: until every member has told it what it holds (or has ended), a former owner may still run the identity, or
may just be granting it. So an owner must have the *tenure* of the identity, in one of two ways:

    * all members have told it what they hold, as of its present view; or
    * it has owned the identity in every view that it installed since that was last so.

The second way spares an owner a pause when other members come and go. It is safe to skip views: a member that became
owner in a skipped view waits for us to tell what we hold by that view, and we never did. Two laws follow:

    law 1   of two members, at most one has the tenure of an identity by views that have an order
    law 2   a member that keeps an identity through a change of views keeps its tenure through it

**Handover.** A member tells another one what it holds of the other's share, over a network that loses messages. A
session sends numbered pieces one at a time. Each piece is acknowledged before the next one leaves, and the last one is
marked. Pieces name the view that they were made for, so that late ones do no harm.

    what arrives                                  answer
    --------------------------------------------  -----------------------------------------------------------
    a piece for an older view                     OLDER: the sender must look for the newer one
    a piece for a newer view                      NEWER: the receiver must look for it, and the sender repeats
    neither older nor newer, but another view     DIFFERENT: repeated until both agree
    a piece from a process that is no member      STRANGER
    the piece that is expected                    ACCEPTED, and taken over
    a piece that was taken over before            REPEATED, and ignored
    a piece after a gap, or of an unknown         GAP, with the number that is expected
    session
    "only changes" since a view that is not the   INCOMPLETE: the sender must begin again with everything
    one before, or as of which the sender had
    not told everything

Only the changes since a view are enough only if *both* members went from that view straight to the present one. An
identity that had a third owner in between would be on neither side's list.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final, TypeAlias

import msgspec

from dbgrains.model.placement import SLOTS, Rendezvous, weights_of
from dbgrains.model.topology import NO_VIEW, Age, Member, View, ViewTag, age

VIEWS_MAX: Final = 16
"""Views that a tenure may span before it counts as broken. It spans several while members join faster than they can
tell each other what they hold."""

TOKEN_BITS: Final = 20
"""The bits of a token that count within one view; the others are the view's number. Numbers of views are milliseconds,
so a million tokens for each are enough, also if the member that granted them is gone. 63 bits last until the year 2248.
"""

CHUNK_COUNT_MAX: Final = 250
"""Identities in one piece, or in any other message. They take some 8 kB, and the event loop needs a millisecond or two
to take them over."""


class Ownership:
    """The owner of every identity in one view: one of the members that host its kind."""

    __slots__ = ("_base", "_by_hosts", "_rings", "slots", "view")

    def __init__(self, view: View, slots: int = SLOTS, base: Ownership | None = None) -> None:
        """`base` is the ownership in an earlier view. It makes the new one cheaper, and changes nothing else."""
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
        hosts = self.view.topology.hosting(kind)
        ring = self._by_hosts.get(hosts)
        if ring is None:
            ring = self._by_hosts[hosts] = Rendezvous(
                hosts, weights_of(hosts), slots=self.slots, base=self._base.get(kind)
            )
        self._rings[kind] = ring
        return ring

    def __repr__(self) -> str:
        return f"Ownership({self.view!r})"


@dataclass(frozen=True, slots=True)
class Tenure:
    """The identities that one member may act on as their owner."""

    me: str
    now: Ownership
    spanned: tuple[Ownership, ...] = ()
    """The views installed since all members had last told what they hold, including that one and the present one. Empty
    if that was never so."""

    missing: frozenset[str] = frozenset()
    """Members that have not told yet what they hold, as of the present view."""

    previous: View = NO_VIEW

    @property
    def is_member(self) -> bool:
        return self.me in self.now.view

    def owns(self, kind: str, identity: str) -> bool:
        owner = self.now.owner_of(kind, identity)
        return owner is not None and owner.id == self.me

    def settled(self, kind: str, identity: str) -> bool:
        """True if this member owns the identity and may act on that."""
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
    """The tenure under a new view. The members of `waits_for` have yet to tell what they hold."""
    now = Ownership(view, tenure.now.slots, base=tenure.now)
    spanned = (*tenure.spanned, now) if tenure.spanned and len(tenure.spanned) < VIEWS_MAX else ()
    installed = Tenure(tenure.me, now, spanned, waits_for, tenure.now.view)
    return installed if waits_for else _complete(installed)


def with_report_from(tenure: Tenure, member_id: str) -> Tenure:
    """The tenure after `member_id` has told everything that it holds of our share, as of the present view."""
    if member_id not in tenure.missing:
        return tenure
    missing = tenure.missing - {member_id}
    heard = replace(tenure, missing=missing)
    return heard if missing else _complete(heard)


def _complete(tenure: Tenure) -> Tenure:
    return replace(tenure, spanned=(tenure.now,))


# --- tokens -----------------------------------------------------------------------------------------------


def next_token(last: int, view: View, wall: Callable[[], float]) -> int:
    """A token that is larger than `last`, and than all tokens that were granted by older views.

    A view without a number goes by the time of day, in milliseconds. Then tokens grow as far as clocks agree.
    """
    return max(last, (view.number or int(wall() * 1000)) << TOKEN_BITS) + 1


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
    """The piece has only identities that changed their owner since this view. None: it has all."""


@dataclass(frozen=True, slots=True)
class SourceProgress:
    session: int = -1
    expected: int = 0
    done: bool = False


NO_PROGRESS: Final = SourceProgress()


@dataclass(frozen=True, slots=True)
class Receipt:
    """The answer to a piece, and the progress of its source after it."""

    verdict: Verdict
    progress: SourceProgress


def check_view(tenure: Tenure, view: ViewTag, source: str) -> Verdict:
    """Compare the view by which `source` decided something with ours. ACCEPTED: it may be acted upon."""
    verdict = BY_AGE[age(view, tenure.now.view.tag)]
    if verdict is Verdict.ACCEPTED and source not in tenure.now.view:
        return Verdict.NOT_MEMBER
    return verdict


def receive_chunk(
    tenure: Tenure, progress: SourceProgress, header: ChunkHeader, *, reported_in: ViewTag | None
) -> Receipt:
    """Decide about a piece. `had_all` is the last view as of which this source had told us everything."""
    verdict = check_view(tenure, header.view, header.source)
    if verdict is Verdict.NOT_MEMBER and header.source in tenure.missing:
        # The member left a cluster without numbered views, and tells what it still holds.
        verdict = Verdict.ACCEPTED
    if verdict is not Verdict.ACCEPTED:
        return Receipt(verdict, progress)
    if header.since is not None and not (header.since == tenure.previous.tag == reported_in):
        return Receipt(Verdict.INCOMPLETE, progress)
    if header.session != progress.session:
        if header.number != 0:
            return Receipt(Verdict.GAP, SourceProgress(header.session, 0, progress.done))
        progress = SourceProgress(header.session, 0, progress.done)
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
    """Send piece `number` next."""

    number: int


@dataclass(frozen=True, slots=True)
class SendAll:
    """Begin a new session that sends everything."""


@dataclass(frozen=True, slots=True)
class Resend:
    """Send the piece again after a pause. `refresh`: look for a newer view first."""

    refresh: bool


@dataclass(frozen=True, slots=True)
class Finished:
    """The receiver has everything."""


NextStep: TypeAlias = SendChunk | SendAll | Resend | Finished


def next_step(verdict: Verdict, number: int, expected: int, *, last: bool) -> NextStep:
    """The next step of the sender after the answer to piece `number`."""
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
    """The member where an identity is active. There are as many entries as identities, so the garbage collector is told
    to skip them."""

    member_id: str
    token: int


@dataclass(frozen=True, slots=True)
class Merged:
    """The entry to keep, and the entry whose activation must end."""

    keep: DirectoryEntry
    end: DirectoryEntry | None = None


def merge(known: DirectoryEntry | None, offered: DirectoryEntry) -> Merged:
    """Choose between two entries of one identity. The older activation stays, with what it has in memory.

    Entries with the same member are about one activation, because a member never runs two of one identity. Then the
    larger token is the later news.
    """
    if known is None or known == offered:
        return Merged(offered)
    if known.member_id == offered.member_id:
        return Merged(max(known, offered, key=_age_key))
    older, younger = sorted((known, offered), key=_age_key)
    return Merged(older, end=younger)


def _age_key(entry: DirectoryEntry) -> tuple[int, str]:
    return entry.token, entry.member_id
