"""The phases of an incarnation, and the policies by which it joins and leaves."""

from enum import Enum, auto
from typing import Final


class Phase(Enum):
    """The state of a `Node`. The last three are final: the node keeps them after it has stopped."""

    JOINING = auto()
    JOINED = auto()
    LEAVING = auto()
    """Shutting down gracefully."""
    ABORTING = auto()
    """Stopping without an announcement, as a crash would."""
    LOST = auto()
    """Blocked by the other members, or its lease is gone."""


MEMBER_PHASES: Final = (Phase.JOINING, Phase.JOINED)


class JoinPolicy(Enum):
    """The authority that decides which member owns an identity. It follows from the lookup and the provider.

    A *view* is a list of the members. Lookups without a database compute the owners from it.
    """

    DATABASE = auto()
    """Records in the lookup's database. A member that joins takes nothing over, so it may join first and verify
    afterwards that it is reachable."""

    ORDERED_VIEWS = auto()
    """The provider's sequence of views, backed by a lease on each registration. The provider verifies reachability
    before it registers a member. Leaving takes two views: one in which the member hosts nothing, and one without it."""

    UNORDERED_VIEWS = auto()
    """Each member's own list. Grains move to a member as soon as it gossips that it is active, so it must verify
    reachability before that. After a partition, the members themselves decide which side survives."""

    @property
    def has_leases(self) -> bool:
        """True if a database or the provider fences a blocked member, and so decides who survives a partition."""
        return self is not JoinPolicy.UNORDERED_VIEWS
