"""The block list API, `cluster.block_list`: the members that were blocked, as dead or by an operator.

A block applies to one member id. The process can rejoin at the same address at any time, with a new id. Blocks spread
by gossip, and each member drops them `block_expiry_s` after receipt. `blocks` implements the replication.
"""

from collections.abc import Callable
from dataclasses import dataclass

from dbgrains.config import check_text
from dbgrains.errors import ClusterNotRunningError
from dbgrains.model.identity import check_name
from dbgrains.remote.block_list import BlockedMember
lazy from dbgrains.core.membership.blocks import Blocks
lazy from dbgrains.core.membership.gossiper import Gossiper


@dataclass(frozen=True, slots=True)
class MemberBlocked:
    """Published on the event stream when any member blocks a member."""

    member_id: str
    reason: str
    by: str
    since: float
    """Unix time on the clock of `by`."""


@dataclass(frozen=True, slots=True)
class MemberCleared:
    """Published on the event stream when a block is cleared."""

    member_id: str
    by: str


class ClusterBlockList:
    """The member ids that have been blocked: `cluster.block_list`."""

    def __init__(self, gossiper: Callable[[], Gossiper | None]) -> None:
        self._gossiper = gossiper
        self._last: Blocks = {}

    @property
    def blocks(self) -> Blocks:
        """The latest entry for each member id, including cleared blocks."""
        gossiper = self._gossiper()
        if gossiper is not None:
            self._last = gossiper.machine.block_list.blocks
        return self._last

    @property
    def blocked_members(self) -> tuple[BlockedMember, ...]:
        """The blocked members, oldest first, each with the reason, the time and the member that blocked it."""
        found = [
            BlockedMember(member_id, entry.reason, entry.since, entry.by)
            for member_id, entry in self.blocks.items()
            if entry.blocked
        ]
        return tuple(sorted(found, key=lambda member: (member.since, member.member_id)))

    def __contains__(self, member_id: object) -> bool:
        entry = self.blocks.get(member_id) if isinstance(member_id, str) else None
        return entry is not None and entry.blocked

    def block(self, member_id: str, reason: str) -> None:
        """Block a member. All members close their links to it, and its process rejoins with a new id."""
        self._running("block").block(check_name("member id", member_id), check_text("reason", reason))

    def clear(self, member_id: str) -> None:
        """Clear a block on all members. This does not restore the activations that the blocked member lost."""
        self._running("clear").clear(check_name("member id", member_id))

    def _running(self, what: str) -> Gossiper:
        gossiper = self._gossiper()
        if gossiper is None or gossiper.is_client:
            raise ClusterNotRunningError(f"block_list.{what}: only a running member can change the block list")
        return gossiper

    def __repr__(self) -> str:
        return f"ClusterBlockList({', '.join(member.member_id for member in self.blocked_members)})"
