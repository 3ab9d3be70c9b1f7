"""Detects flapping: members at one address that repeatedly crash soon after joining.

A process in a crash loop would receive its fraction of the grains on every start, and lose them again. After several
crashes, the next member at that address is therefore on probation: it gets no grains that another member can host.
"""

from typing import Final

from dbgrains.model.topology import Member
from dbgrains.util.backoff import backoff_s

LOSSES_MIN: Final = 3
"""The number of crashes at one address, within `LOSSES_WITHIN_S`, that counts as flapping."""

LOSSES_WITHIN_S: Final = 600.0

PROBATION_S: Final = 60.0
"""The first probation period. It doubles with each further crash."""

PROBATION_MAX_S: Final = 600.0


class FlappingMembers:
    """Recent crashes by address, and the members on probation."""

    def __init__(self) -> None:
        self._lost_at: dict[str, list[float]] = {}
        self._probation_until: dict[str, float] = {}

    def lost(self, member: Member, now: float) -> None:
        """Record that a member disappeared without a graceful shutdown."""
        oldest = now - LOSSES_WITHIN_S
        self._lost_at = {address: times for address, times in self._lost_at.items() if times[-1] > oldest}
        times = [*self._lost_at.get(member.address, ()), now]
        self._lost_at[member.address] = [at for at in times if at > oldest]
        self._probation_until.pop(member.id, None)

    def joined(self, member: Member, now: float) -> float:
        """Record that a member has joined. Returns its probation period, or 0 if it is not flapping."""
        losses = self._losses(member, now)
        if losses < LOSSES_MIN:
            return 0.0
        probation_s = backoff_s(losses - LOSSES_MIN, first_s=PROBATION_S, max_s=PROBATION_MAX_S)
        self._probation_until[member.id] = now + probation_s
        return probation_s

    def includes(self, member: Member, now: float) -> bool:
        """True if the member's address is flapping."""
        return self._losses(member, now) >= LOSSES_MIN

    def _losses(self, member: Member, now: float) -> int:
        return sum(at > now - LOSSES_WITHIN_S for at in self._lost_at.get(member.address, ()))

    def ids(self, now: float) -> frozenset[str]:
        """The members that are currently on probation."""
        if not self._probation_until:
            return frozenset()
        self._probation_until = {id_: at for id_, at in self._probation_until.items() if at > now}
        return frozenset(self._probation_until)
