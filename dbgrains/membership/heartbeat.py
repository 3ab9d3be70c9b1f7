"""Heartbeats: what each member publishes about itself, again and again.

    joining -> active -> leaving -> left
                 |  ^
                 v  |
               stalled

Each member tells its own state, so only a running member can be in any of these. What others conclude about a silent
member is in `failure_detector`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from typing import Final

from dbgrains.model.topology import Member

RELIEF_MAX: Final = 0.75
"""Upper limit of `MemberHeartbeat.relief`. A member never sheds all its grains: the load may come from just one."""


class GossipKeys:
    """Keys that each member publishes itself; applications choose others."""

    HEARTBEAT: Final = "dbgrains:heartbeat"
    TOPOLOGY: Final = "dbgrains:topology"
    """Hash of the members as the owner sees them."""

    SUSPECTS: Final = "dbgrains:suspects"
    """Members that are silent for the owner, and for the others that it asked to try."""

    UNREACHED: Final = "dbgrains:unreached"
    """Members to which neither the owner nor others that it asked can connect, whether they speak or not."""

    BLOCKED: Final = "dbgrains:blocked"
    CONTRACTS: Final = "dbgrains:contracts"
    """Fingerprints of the contracts of the owner's kinds."""

    TOKENS: Final = "dbgrains:tokens"
    """Largest fencing tokens that the owner has seen, unless others have told of them before."""

    PREFIX: Final = "dbgrains:"
    """Prefix of the keys that applications can't set."""


class MemberState(Enum):
    """State that a member publishes about itself."""

    JOINING = "joining"
    """The member is up and takes no placements yet."""

    ACTIVE = "active"
    LEAVING = "leaving"
    """The member stops its grains and takes no new ones."""

    LEFT = "left"
    """The member has stopped its grains, and its process ends in a moment."""

    STALLED = "stalled"
    """The member's event loop was blocked for a while. The loop runs again, otherwise the member could not publish
    this."""

    @property
    def hosts(self) -> bool:
        """True if grains may be placed there."""
        return self in (MemberState.ACTIVE, MemberState.STALLED)


STATE_CHANGES: Final[Mapping[MemberState, tuple[MemberState, ...]]] = MappingProxyType(
    {
        MemberState.JOINING: (MemberState.ACTIVE, MemberState.LEAVING),
        MemberState.ACTIVE: (MemberState.STALLED, MemberState.LEAVING),
        MemberState.STALLED: (MemberState.ACTIVE, MemberState.LEAVING),
        MemberState.LEAVING: (MemberState.LEFT,),
        MemberState.LEFT: (),
    }
)
"""State → states that may follow. An incarnation that left or was blocked never comes back: its process joins as a new
one."""


@dataclass(frozen=True, slots=True)
class ActorStatistics:
    """Counts of what runs on a member."""

    actor_count: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Kind → number of its activations."""


@dataclass(frozen=True, slots=True)
class MemberHeartbeat:
    """State of a member, as it publishes it itself."""

    member: Member
    """Address, kinds and labels: a process that hears of a member by gossip can reach it without a list."""

    state: MemberState = MemberState.JOINING
    incarnation: int = 0
    """Number that the member raises to say that a suspicion is wrong."""

    actor_statistics: ActorStatistics = field(default_factory=ActorStatistics)
    loop_lag_s: float = 0.0
    """Largest delay of the event loop since the heartbeat before."""

    version: str = ""
    """Version of dbgrains."""

    stalled: str = ""
    """Time for which the loop was blocked, and the turn that did it, while `state` is stalled."""

    busy: float = 0.0
    """Part of a processor that the event loop has used lately."""

    relief: float = 0.0
    """Part of its usual share of grains that the member doesn't want now: it is much busier than the others."""

    encoded: bytes = field(default=b"", compare=False, repr=False)
    """Bytes as received, to pass them on; empty for an own heartbeat."""
