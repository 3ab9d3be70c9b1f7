"""Flapping members: those that are lost again and again at one address, soon after they have joined.

A process that crashes a while after each start would get its share of the grains each time, and lose them again. So a
member that comes after several losses gets none at first, while another one can have them. It has to stay for longer
after each further loss.
"""

from __future__ import annotations

from typing import Final

from dbgrains.model.topology import Member
from dbgrains.util.backoff import backoff_s

LOSSES_MIN: Final = 3
"""Losses at one address from which its next member counts as flapping."""

LOSSES_WITHIN_S: Final = 600.0

PROVEN_S: Final = 60.0
"""Time after which a flapping member gets grains; doubles with each further loss."""

PROVEN_MAX_S: Final = 600.0


class FlappingMembers:
    """Losses by address, and the members that have to prove themselves."""

    def __init__(self) -> None:
        self._lost_at: dict[str, list[float]] = {}
        self._proven_at: dict[str, float] = {}
        """Time from which a flapping member gets grains again, by its id."""

    def lost(self, member: Member, now: float) -> None:
        """Note that a member was lost: it left without a word."""
        oldest = now - LOSSES_WITHIN_S
        self._lost_at = {address: times for address, times in self._lost_at.items() if times[-1] > oldest}
        times = [*self._lost_at.get(member.address, ()), now]
        self._lost_at[member.address] = [at for at in times if at > oldest]
        self._proven_at.pop(member.id, None)

    def joined(self, member: Member, now: float) -> float:
        """Note that a member has joined. Returns for how long it gets no grains if it is flapping, otherwise 0."""
        losses = self._losses(member, now)
        if losses < LOSSES_MIN:
            return 0.0
        pause_s = backoff_s(losses - LOSSES_MIN, first_s=PROVEN_S, max_s=PROVEN_MAX_S, jitter=0.0, random=0.0)
        self._proven_at[member.id] = now + pause_s
        return pause_s

    def includes(self, member: Member, now: float) -> bool:
        """True if a member is flapping, or the one before it at its address was."""
        return self._losses(member, now) >= LOSSES_MIN

    def _losses(self, member: Member, now: float) -> int:
        return sum(at > now - LOSSES_WITHIN_S for at in self._lost_at.get(member.address, ()))

    def ids(self, now: float) -> frozenset[str]:
        """Return the members that get no grains now, if others can have them."""
        if not self._proven_at:
            return frozenset()
        self._proven_at = {id_: at for id_, at in self._proven_at.items() if at > now}
        return frozenset(self._proven_at)
