"""The heartbeat that each member publishes periodically, and the built-in gossip keys.

    joining -> active -> leaving -> left
                 |  ^
                 v  |
               stalled

These states are self-reported, so there is none for a dead member. `failure_detector` covers silent members.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from dbgrains.model.topology import Member

RELIEF_MAX: Final = 0.75
"""Upper limit of `MemberHeartbeat.relief`. A member never sheds all its grains: the load may come from just one."""


class GossipKeys:
    """The gossip keys that dbgrains itself publishes."""

    HEARTBEAT: Final = "dbgrains:heartbeat"
    """The owner's `MemberHeartbeat`."""
    TOPOLOGY: Final = "dbgrains:topology"
    """The hash of the owner's view."""

    SUSPECTS: Final = "dbgrains:suspects"
    """The owner's votes that members are dead: they are silent and failed indirect probes."""

    UNREACHED: Final = "dbgrains:unreached"
    """The owner's votes that members accept no connections, even if they still send messages."""

    BLOCKED: Final = "dbgrains:blocked"
    CONTRACTS: Final = "dbgrains:contracts"
    """The contract fingerprints of the kinds that the owner hosts."""

    TOKENS: Final = "dbgrains:tokens"
    """The largest fencing tokens that the owner has seen, unless another member has already published them."""

    PREFIX: Final = "dbgrains:"
    """Applications cannot publish keys with this prefix."""


class MemberState(Enum):
    """The lifecycle state that a member reports in its heartbeat."""

    JOINING = "joining"
    """The member is running but does not accept grains yet."""

    ACTIVE = "active"
    """The member hosts grains and accepts new ones."""
    LEAVING = "leaving"
    """The member is deactivating its grains and accepts no new ones."""

    LEFT = "left"
    """The member has deactivated all its grains and is about to exit."""

    STALLED = "stalled"
    """The member's event loop was recently blocked, and has resumed."""

    @property
    def hosts(self) -> bool:
        """True if grains may be placed on a member in this state."""
        return self in (MemberState.ACTIVE, MemberState.STALLED)


@dataclass(frozen=True, slots=True)
class ActorStatistics:
    """The activation counts of a member."""

    actor_count: Mapping[str, int] = frozendict()
    """The number of activations by kind."""


@dataclass(frozen=True, slots=True)
class MemberHeartbeat:
    """The status that a member publishes about itself."""

    member: Member
    """Address, kinds and labels, so that peers can reach the member before their provider lists it."""

    state: MemberState = MemberState.JOINING
    """The member's lifecycle state."""
    incarnation: int = 0
    """A counter that the member increments to refute a suspicion."""

    actor_statistics: ActorStatistics = field(default_factory=ActorStatistics)
    """The member's activation counts."""
    loop_lag_s: float = 0.0
    """The largest event-loop lag since the previous heartbeat."""

    version: str = ""
    """The version of dbgrains."""

    stalled: str = ""
    """In state `STALLED`, a description of the turn that blocked the event loop, and for how long."""

    busy: float = 0.0
    """The event loop's recent CPU usage, as a fraction of one core."""

    relief: float = 0.0
    """The fraction of its usual grains that the member sheds because it is much busier than the others."""

    encoded: bytes = field(default=b"", compare=False, repr=False)
    """The bytes as received, for relaying. Empty for this member's own heartbeat."""
