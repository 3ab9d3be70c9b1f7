"""The rules that decide whether a member is alive, suspect or dead. `protocol.Membership` applies them.

Being alive and being reachable are tracked separately. Any message is a *sign of life*, including a relayed heartbeat.
Only a reply or a successful connection shows that a member is *reachable*.

`liveness` combines this member's observations (`ContactHistory`) with the `Votes` of the others:

    alive      it responds, or indirect probes are still pending
    suspect    direct and indirect probes failed. The suspicion is gossiped, so that the member can refute it and
               others can vote. Any sign of life makes it alive again
    dead       enough members suspect it, and either the suspicion timeout has expired or its port has been refusing
               connections, which means that its process has exited

`is_cut_off` covers a member that is alive but unreachable, for example behind a firewall that drops incoming
connections. Its grains cannot be called, so it is blocked too, after a longer timeout and a majority vote.

Only the majority side of a partition declares members dead. The minority cannot tell a partition from a crash, because
a firewall can refuse connections just as a dead process does. It leaves the decision to the provider and the leases.

An overloaded member would find all others slow. As in Lifeguard, `LocalHealth` therefore stretches its timeouts, and
time during which its own process was paused is not held against others (`after_local_pause`).

A blocked member cannot renew its lease (`lookups/db/cleanup`). Its grains are reactivated once the lease has expired.

Members that the provider has dropped count towards the majority for another minute, because they may be the larger side
of a partition. So after half of the members have died, the next failure is left to the provider for that long. A member
that had lost contact with the majority blocks no member for `unreachable_s`, because connections recover one by one.
"""

from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from dbgrains.config import FailureDetectionConfig

SCORE_MAX: Final = 8


class Contact(Enum):
    """The result of a probe."""

    RESPONDED = "answered"
    SILENT = "silent"
    """The connection attempt or the request timed out."""

    LATE = "late"
    """The request timed out on an open connection. Helpers report this as `SILENT`."""

    REFUSED = "refused"
    """No process listens at the member's address, or a different one does."""


class Liveness(Enum):
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"


@dataclass(frozen=True, slots=True)
class ContactHistory:
    """This member's observations of one other member. All times are on the local monotonic clock."""

    last_seen_at: float
    """The last sign of life, or the time at which the member was discovered."""

    incarnation: int = 0
    """A counter that the member increments to refute a suspicion."""

    missed_at: float | None = None
    """The first failed probe since the last sign of life."""

    refused_at: float | None = None
    """The start of the current run of refused connections."""

    suspected_at: float | None = None
    """The time at which indirect probes failed too. Reset by a sign of life."""

    unreachable_at: float | None = None
    """The start of the current run of failed connection attempts. Reset by a reply, not by other signs of life."""

    @property
    def is_suspected(self) -> bool:
        return self.suspected_at is not None

    @property
    def is_reachable(self) -> bool:
        return self.missed_at is None and self.unreachable_at is None


@dataclass(frozen=True, slots=True)
class LocalHealth:
    """This member's confidence in its own observations. A score of 0 is healthy; n multiplies timeouts by 1 + n."""

    score: int = 0
    ticked_at: float | None = None
    """The time of the last gossip round, for measuring how late the next one is."""

    @property
    def multiplier(self) -> int:
        return 1 + self.score

    def worse(self) -> LocalHealth:
        """Penalize this member for a late round, for being suspected, or for missing a member that others reach."""
        return replace(self, score=min(SCORE_MAX, self.score + 1))

    def better(self) -> LocalHealth:
        return replace(self, score=max(0, self.score - 1))


@dataclass(frozen=True, slots=True)
class Votes:
    """The tally of votes against one member."""

    voters: int
    """The number of members that vote against it, including this one."""

    others: int
    """The number of members that could vote."""

    majority: bool
    """True if this member is on the majority side, as defined by `protocol.is_majority`."""


def after_sign_of_life(history: ContactHistory, now: float, incarnation: int = 0) -> ContactHistory:
    """End any suspicion. A sign of life does not prove that the member is reachable."""
    return ContactHistory(
        max(now, history.last_seen_at), max(history.incarnation, incarnation), unreachable_at=history.unreachable_at
    )  # fmt: skip


def after_reply(history: ContactHistory, now: float) -> ContactHistory:
    """Mark the member as alive and reachable, after it replied to a direct or indirect probe."""
    return ContactHistory(max(now, history.last_seen_at), history.incarnation)


def after_failed_probe(history: ContactHistory, now: float, contact: Contact) -> ContactHistory:
    """Record a failed probe. Each timestamp is the start of an unbroken series of its kind of failure."""
    refused_at = history.refused_at
    if contact is not Contact.REFUSED:
        refused_at = None
    elif refused_at is None:
        refused_at = now
    if contact is Contact.LATE:
        unreachable_at = None
    else:
        unreachable_at = now if history.unreachable_at is None else history.unreachable_at
    return replace(
        history,
        missed_at=now if history.missed_at is None else history.missed_at,
        refused_at=refused_at,
        unreachable_at=unreachable_at,
    )


def after_failed_indirect_probes(history: ContactHistory, now: float) -> ContactHistory:
    """Suspect the member, unless there was a sign of life while the helpers probed it."""
    if history.missed_at is None or history.suspected_at is not None:
        return history
    return replace(history, suspected_at=now)


def after_local_pause(history: ContactHistory, gap_s: float, now: float) -> ContactHistory:
    """Shift all times by `gap_s`, during which this process was paused and could not receive anything.

    Times are capped at `now`, because buffered messages may have been read before the pause was noticed.
    """

    def moved(at: float) -> float:
        return min(at + gap_s, now)

    return ContactHistory(
        last_seen_at=moved(history.last_seen_at),
        incarnation=history.incarnation,
        missed_at=None if history.missed_at is None else moved(history.missed_at),
        refused_at=None if history.refused_at is None else moved(history.refused_at),
        suspected_at=None if history.suspected_at is None else moved(history.suspected_at),
        unreachable_at=None if history.unreachable_at is None else moved(history.unreachable_at),
    )


def votes_needed(others: int, config: FailureDetectionConfig) -> int:
    return max(1, min(config.votes, others))


def suspicion_s(votes: Votes, spread_s: float, config: FailureDetectionConfig) -> float:
    """The time a suspect has to refute the suspicion. `spread_s` allows for the gossip round trip."""
    alone = votes.others < 2
    return (config.suspicion_max_s if alone else config.suspicion_s) + spread_s


def liveness(
    history: ContactHistory,
    now: float,
    votes: Votes,
    health: LocalHealth,
    spread_s: float,
    heartbeat_s: float,
    config: FailureDetectionConfig,
) -> Liveness:
    """Decide whether a member is alive, suspect or dead.

    A suspect is dead only with enough votes, and only if this member is in the majority. Refused connections then
    shorten the wait, but the suspect's next heartbeat (every `heartbeat_s`) must also have had time to arrive by relay:
    a firewall may be rejecting us alone.
    """
    if history.suspected_at is None:
        return Liveness.ALIVE
    if not votes.majority or votes.voters < votes_needed(votes.others, config):
        return Liveness.SUSPECT
    if history.refused_at is not None:
        has_expired = (
            now - history.refused_at >= config.refused_s * health.multiplier
            and now - history.last_seen_at >= heartbeat_s + spread_s
        )
        return Liveness.DEAD if has_expired else Liveness.SUSPECT
    timeout_s = suspicion_s(votes, spread_s, config) * health.multiplier
    return Liveness.DEAD if now - history.suspected_at >= timeout_s else Liveness.SUSPECT


def is_cut_off(
    history: ContactHistory,
    now: float,
    votes: Votes,
    health: LocalHealth,
    spread_s: float,
    config: FailureDetectionConfig,
) -> bool:
    """True if a live member must be blocked because the majority has been unable to connect to it for too long."""
    if history.unreachable_at is None or not votes.majority:
        return False
    timeout_s = max(config.unreachable_s, suspicion_s(votes, spread_s, config)) * health.multiplier
    return now - history.unreachable_at >= timeout_s


def needs_probe(history: ContactHistory, now: float, config: FailureDetectionConfig) -> bool:
    """True if the member must be probed in this round, ahead of the round-robin order."""
    return not history.is_reachable or now - history.last_seen_at >= config.heartbeat_expiry_s
