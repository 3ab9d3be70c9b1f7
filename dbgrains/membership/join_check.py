"""JoinCheck: does this process fit into its cluster, as built and configured?

Members tell in their handshakes. A refusal says what doesn't fit, and which of the two processes it is about
(`remote.handshake.subject_of`): the one that came later. The cluster worked before it came, so it has to go, and the
other one stays.

    refused by                                              while this process joins    once it has joined
    ------------------------------------------------------  --------------------------  ------------------------------
    a process of another cluster                            nothing                     nothing
    a process that came later                               nothing                     nothing
    a member that was here before, others accept it         it joins                    it stays
    more than half of the members that were here before     it doesn't join             it stops
    a member that it didn't find when it joined             it doesn't join             it stops if most members refuse
    a process that the provider doesn't list                it doesn't join             nothing

Processes that join at the same time may all have the same wrong settings. So it doesn't count that they accept each
other.

A seed that was restarted may join before the members have found it. So its provider names the time in which they do. At
the end of that time it stops if more members have come with other settings than there are others in its list. Until
then it tells those that it refuses that it still joins: otherwise two processes that began alone would stop each other.

`Node` brings the answers, and carries out what follows.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

ASKS_AGAIN_S: Final = 0.5
"""A process that asks again after so long is a member. One of e41f445 doesn't say that it still joins, but it gives up
at its first refusal."""


class JoinCheck:
    """The answers that one incarnation got when it connected to other processes."""

    def __init__(self) -> None:
        self._refusals: dict[str, str] = {}
        """Member id → reason, of those that refuse this process at present."""
        self._joining: set[str] = set()
        """Ids of the peers that accept this process, and have not joined either."""
        self._fits = False
        """True if a member accepts this process."""
        self._misfits: dict[str, str] | None = None
        """Address → reason, of members with other settings; None unless members are expected."""
        self._met_at: dict[str, tuple[str, float]] = {}
        """Address → id of the process with other settings there, and when it was first met."""

    @property
    def is_accepted(self) -> bool:
        return self._fits or bool(self._joining)

    def joins_too(self, member_id: str) -> bool:
        """True if that peer had not joined yet when it accepted this process."""
        return member_id in self._joining

    def accepted(self, member_id: str, *, joining: bool = False) -> None:
        """Note that a peer accepted our handshake. `joining`: it has not joined yet."""
        self._refusals.pop(member_id, None)
        if joining:
            self._joining.add(member_id)
        else:
            self._fits = True

    def refused(self, member_id: str, reason: str) -> None:
        """Note that a peer of this cluster refused our handshake, because this process doesn't fit."""
        self._refusals[member_id] = reason

    def expect_members(self) -> None:
        """Note that members which were there before may still find this process."""
        self._misfits = {}

    def met_misfit(self, address: str, member_id: str, reason: str, now: float) -> None:
        """Note that a member of this cluster has other settings, whichever of the two came later."""
        if self._misfits is None:
            return
        known_id, since = self._met_at.get(address, ("", now))
        if known_id != member_id:
            self._met_at[address] = member_id, now
        elif now - since >= ASKS_AGAIN_S:
            self._misfits[address] = reason

    def stop_expecting(self, addresses: Collection[str]) -> str | None:
        """The reason why this process must stop, now that all members have found it; None if it may stay.

        `addresses` are those of the other members in its list.
        """
        misfits, self._misfits = self._misfits or {}, None
        unlisted = [reason for address, reason in misfits.items() if address not in addresses]
        return unlisted[0] if len(unlisted) > len(addresses) else None

    def must_wait(self, earlier: Collection[str]) -> bool:
        """True while an answer of the members that this process found, `earlier`, may decide whether it joins."""
        is_decided = self._fits or self.reason_against_joining(earlier, waits=True) is not None
        return not is_decided and not self._joining.issuperset(earlier)

    def reason_against_joining(self, earlier: Collection[str], *, waits: bool) -> str | None:
        """The reason why this process must not join; None if there is none yet.

        `earlier` are the members that it found. `waits`: some of them may still answer.
        """
        if self._fits or not self._refusals:
            return None
        return self._reason_of_majority(earlier, self._refusals) if waits else next(iter(self._refusals.values()))

    def reason_to_stop(self, earlier: Collection[str], members: Collection[str]) -> str | None:
        """The reason why this process must stop although it has joined; None if it may stay.

        `earlier` are the members that it found when it joined, `members` the others of now. A member that it
        didn't find has joined apart from it, so neither came first: that refusal is one vote among all members.
        """
        self._refusals = {id: reason for id, reason in self._refusals.items() if id in members}
        if 2 * len(self._refusals) > len(members):
            return next(iter(self._refusals.values()))
        of_earlier = {id: reason for id, reason in self._refusals.items() if id in earlier}
        return self._reason_of_majority([id for id in earlier if id in members], of_earlier)

    def _reason_of_majority(self, earlier: Collection[str], refusals: dict[str, str]) -> str | None:
        # A member that this process didn't find when it joined may have been there before all the same.
        judges = {*earlier, *refusals} - self._joining
        return next(iter(refusals.values())) if 2 * len(refusals) > len(judges) else None

    def __repr__(self) -> str:
        return f"JoinCheck(accepted={self.is_accepted}, refused by {sorted(self._refusals)})"
