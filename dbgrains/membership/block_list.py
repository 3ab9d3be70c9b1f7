"""The block list for applications: `cluster.block_list` shows the blocked incarnations and changes the list.

An entry is about one incarnation. Its process may come back at the same address at any time, with a new id; nothing
here keeps it away. Entries are gossiped, and each member keeps them for `block_expiry_s` after it has received them.
How members agree on them is in `blocks`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dbgrains.config import check_text
from dbgrains.errors import ClusterNotRunningError
from dbgrains.model.identity import check_name
from dbgrains.remote.handshake import BlockedMember

if TYPE_CHECKING:
    from dbgrains.membership.blocks import Blocks
    from dbgrains.membership.gossiper import Gossiper


@dataclass(frozen=True, slots=True)
class MemberBlocked:
    """Event on the event stream: an incarnation was blocked, by this member or by another one."""

    member_id: str
    reason: str
    by: str
    since: float
    """Seconds since 1970, by the clock of `by`."""


@dataclass(frozen=True, slots=True)
class MemberCleared:
    """Event on the event stream: a block was taken back."""

    member_id: str
    by: str


class ClusterBlockList:
    """Blocked incarnations, as the members agree on them."""

    def __init__(self, gossiper: Callable[[], Gossiper | None]) -> None:
        self._gossiper = gossiper
        self._last: Blocks = {}

    @property
    def blocks(self) -> Blocks:
        """Latest entry of each incarnation, those that were taken back included."""
        gossiper = self._gossiper()
        if gossiper is not None:
            self._last = gossiper.machine.block_list.blocks
        return self._last

    @property
    def blocked_members(self) -> tuple[BlockedMember, ...]:
        """Blocked incarnations with reason, time and the member that blocked them; oldest first."""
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
        """Block an incarnation: all members close their links to it, and its process joins again as a new one."""
        self._running("block").block(check_name("member id", member_id), check_text("reason", reason))

    def clear(self, member_id: str) -> None:
        """Take a block back, on all members. Grains that the incarnation lost meanwhile do not come back."""
        self._running("clear").clear(check_name("member id", member_id))

    def _running(self, what: str) -> Gossiper:
        gossiper = self._gossiper()
        if gossiper is None or gossiper.is_client:
            raise ClusterNotRunningError(f"block_list.{what}: this process is no member now, and only members decide")
        return gossiper

    def __repr__(self) -> str:
        return f"ClusterBlockList({', '.join(member.member_id for member in self.blocked_members)})"
