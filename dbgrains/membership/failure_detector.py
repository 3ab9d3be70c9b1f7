"""Failure detection: does a member live, and can it be reached?

These are two facts. Any message is a sign of life: an answer, a question, or a heartbeat that came through a third
member. Only an answer, or a connection that this member could open, shows that it can be reached.

`standing` decides whether a member is dead, from what this member knows of it (`Watched`) and from the votes of the
other members (`Votes`). Each step towards death can be taken back:

    alive      at most an exchange with the member failed, and other members are asked to try
    suspect    no member that tried reached it; the suspicion is gossiped, so that the suspect can object and the other
               members can tell whether they agree
    dead       enough members suspect it, and it stayed silent for the suspicion time, or its port has refused
               connections for a while: its process is gone

`is_cut_off` decides about a member that speaks and can't be reached, for example behind a firewall that lets no
connection in. Its grains can't be called, so it is blocked as well, after a longer time, if the majority of the members
says the same.

A dead member is blocked only by members that reach the majority. The smaller part of a split cluster can't know that it
is not cut off itself, also if a firewall refuses its connections as a dead process does. It waits, and leaves the
decision to the provider's list and the leases of the database.

A slow member finds all others slow. So a low `LocalHealth` makes it wait longer, and time in which its own process did
not run is not counted against others (`slept`).

Nothing here sends or waits: `protocol.Membership` calls these functions, and blocks the members that are dead. Then a
blocked member may not renew its lease (`lookups/db/cleanup`). When the lease has run out, its grains start elsewhere.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from dbgrains.config import FailureDetectionConfig

SCORE_MAX: Final = 8


class Contact(Enum):
    """Result of an attempt to reach a member."""

    ANSWERED = "answered"
    SILENT = "silent"
    """Silent: no answer in time, or no connection."""

    LATE = "late"
    """Late: no answer in time, on a connection that is open. Helpers don't tell it from silent."""

    REFUSED = "refused"
    """Refused: no process listens at its address, or another one does."""


class Standing(Enum):
    """Result of failure detection for one member."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"


@dataclass(frozen=True, slots=True)
class Watched:
    """All that this member knows about the silence of another one. All times are local."""

    heard_at: float
    """Time of the last sign of life, or when the member was first heard of."""

    incarnation: int = 0
    """Number that the watched member raises to say that a suspicion is wrong."""

    missed_at: float | None = None
    """Time of the first exchange that failed after the last sign of life."""

    refused_at: float | None = None
    """Time since when its port refuses connections."""

    suspected_at: float | None = None
    """Time since when it is silent, and no member that tries reaches it."""

    unreached_at: float | None = None
    """Time since when this member can't connect to it, nor others that it asked, whether it speaks or not."""

    @property
    def is_reached(self) -> bool:
        """True if this member and that one can talk to each other, as far as is known."""
        return self.missed_at is None and self.unreached_at is None


@dataclass(frozen=True, slots=True)
class LocalHealth:
    """Condition of this member itself: 0 is well. With a score of n it waits 1 + n times as long for others."""

    score: int = 0

    @property
    def patience(self) -> int:
        return 1 + self.score

    def worse(self) -> LocalHealth:
        """One point more: this member was late, was suspected, or missed a member that others reach."""
        return LocalHealth(min(SCORE_MAX, self.score + 1))

    def better(self) -> LocalHealth:
        """One point less: a round was on time."""
        return LocalHealth(max(0, self.score - 1))


@dataclass(frozen=True, slots=True)
class Votes:
    """Votes about one member, as this one knows them."""

    voters: int
    """Members that suspect it, or don't reach it; this one included."""

    others: int

    majority: bool
    """True if this member may decide with those that it can talk to: more than half of all, or the half with the oldest
    member."""


def heard(watched: Watched, now: float, incarnation: int = 0) -> Watched:
    """State after a sign of life: the suspicion is over. It doesn't show that the member can be reached."""
    return Watched(
        max(now, watched.heard_at), max(watched.incarnation, incarnation), unreached_at=watched.unreached_at
    )  # fmt: skip


def reached(watched: Watched, now: float) -> Watched:
    """State after an answer, to this member or to another one that tried."""
    return Watched(max(now, watched.heard_at), watched.incarnation)


def missed(watched: Watched, now: float, contact: Contact) -> Watched:
    """State after a failed exchange."""
    refused_at = watched.refused_at
    if contact is not Contact.REFUSED:
        refused_at = None
    elif refused_at is None:
        refused_at = now
    if contact is Contact.LATE:
        unreached_at = None
    else:
        unreached_at = now if watched.unreached_at is None else watched.unreached_at
    return replace(
        watched,
        missed_at=now if watched.missed_at is None else watched.missed_at,
        refused_at=refused_at,
        unreached_at=unreached_at,
    )


def unreached(watched: Watched, now: float) -> Watched:
    """State after other members did not reach it either: suspected from now on."""
    if watched.missed_at is None or watched.suspected_at is not None:
        return watched
    return replace(watched, suspected_at=now)


def slept(watched: Watched, gap_s: float, now: float) -> Watched:
    """State after this member itself did not run for `gap_s`: it could hear no other member in that time.

    No time moves beyond `now`: messages that waited may have been read before the gap is noticed.
    """

    def moved(at: float) -> float:
        return min(at + gap_s, now)

    return Watched(
        moved(watched.heard_at),
        watched.incarnation,
        None if watched.missed_at is None else moved(watched.missed_at),
        None if watched.refused_at is None else moved(watched.refused_at),
        None if watched.suspected_at is None else moved(watched.suspected_at),
        None if watched.unreached_at is None else moved(watched.unreached_at),
    )


def votes_needed(others: int, config: FailureDetectionConfig) -> int:
    return max(1, min(config.votes, others))


def suspicion_s(votes: Votes, spread_s: float, config: FailureDetectionConfig) -> float:
    """Time that a suspect has to object. News of the suspicion takes `spread_s` to reach it and to come back."""
    alone = votes.others < 2
    return (config.suspicion_max_s if alone else config.suspicion_s) + spread_s


def standing(
    watched: Watched,
    now: float,
    votes: Votes,
    health: LocalHealth,
    spread_s: float,
    heartbeat_s: float,
    config: FailureDetectionConfig,
) -> Standing:
    """Return the state of another member now: alive, suspect or dead.

    Cases, in order: not suspected; too few votes, or this member doesn't belong to the majority; its port refuses
    connections, and its next heartbeat has not come by way of others either (`heartbeat_s` is the pause between them);
    it is silent.
    """
    if watched.suspected_at is None:
        return Standing.ALIVE
    if not votes.majority or votes.voters < votes_needed(votes.others, config):
        return Standing.SUSPECT
    if watched.refused_at is not None:
        is_over = (
            now - watched.refused_at >= config.refused_s * health.patience
            and now - watched.heard_at >= heartbeat_s + spread_s
        )
        return Standing.DEAD if is_over else Standing.SUSPECT
    patience_s = suspicion_s(votes, spread_s, config) * health.patience
    return Standing.DEAD if now - watched.suspected_at >= patience_s else Standing.SUSPECT


def is_cut_off(
    watched: Watched,
    now: float,
    votes: Votes,
    health: LocalHealth,
    spread_s: float,
    config: FailureDetectionConfig,
) -> bool:
    """True if another member has to go although it speaks: for too long, the majority couldn't connect to it."""
    if watched.unreached_at is None or not votes.majority:
        return False
    patience_s = max(config.unreachable_s, suspicion_s(votes, spread_s, config)) * health.patience
    return now - watched.unreached_at >= patience_s


def needs_probe(watched: Watched, now: float, config: FailureDetectionConfig) -> bool:
    """True if the member must be asked in this round even if it is not its turn."""
    return not watched.is_reached or now - watched.heard_at >= config.heartbeat_expiry_s
