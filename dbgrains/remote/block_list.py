"""BlockList: the incarnations that were declared dead and blocked. It never adopts the blocks in a peer's hello."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

BLOCKED_MAX: Final = 10_000
"""The size limit of a block list. The oldest entries are dropped; those members are long gone."""


@dataclass(frozen=True, slots=True)
class BlockedMember:
    """An incarnation that was declared dead and blocked. This process rejects its connections."""

    member_id: str
    reason: str
    since: float
    """Unix timestamp, by the clock of the member that decided. For display only."""

    by: str = ""
    """The member that decided. Empty for this process."""


class BlockList:
    """The blocked incarnations, oldest first. A process that rejoins has a new member ID, which is not blocked."""

    def __init__(self, wall: Callable[[], float], on_block: Callable[[BlockedMember], None]) -> None:
        """`wall` returns the Unix time. `on_block` is called once per new entry."""
        self._wall = wall
        self._on_block = on_block
        self._members: dict[str, BlockedMember] = {}

    def block(self, member_id: str, reason: str, by: str = "") -> None:
        """Block an incarnation. If it is already blocked, the first reason is kept."""
        if not member_id or member_id in self._members:
            return
        entry = BlockedMember(member_id, reason, self._wall(), by)
        self._members[member_id] = entry
        while len(self._members) > BLOCKED_MAX:
            del self._members[next(iter(self._members))]
        self._on_block(entry)

    def clear(self, member_id: str) -> None:
        """Unblock this incarnation."""
        self._members.pop(member_id, None)

    def reason_of(self, member_id: str) -> str | None:
        """The reason for the incarnation's block, or None if it is not blocked."""
        entry = self._members.get(member_id)
        return None if entry is None else entry.reason

    def __contains__(self, member_id: object) -> bool:
        return member_id in self._members

    @property
    def blocked_members(self) -> tuple[BlockedMember, ...]:
        """All entries, oldest first."""
        return tuple(self._members.values())

    @property
    def reasons(self) -> Mapping[str, str]:
        """The reasons by member ID, for `Hello.blocked`."""
        return {entry.member_id: entry.reason for entry in self._members.values()}
