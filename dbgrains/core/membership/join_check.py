"""Decides whether this process must stop because its version or settings are incompatible with the cluster.

Incompatibility shows as a rejected handshake. The rejection blames the newer of the two processes
(`remote.handshake.subject_of`), because the cluster worked before that one arrived.

    rejected by                                      while joining    after joining
    -----------------------------------------------  ---------------  -----------------------------
    a process of another cluster                     ignored          ignored
    a newer process                                  ignored          ignored
    one older member, while others accept            joins            stays
    more than half of the older members              fails            stops
    a member that was not listed at join time        fails            stops if most members reject
    a process that the provider does not list        fails            ignored
    one older member, because of its release         fails            stops

The last row applies only to members. The previous release accepts both an older one and this one, so a majority would
admit this process to a cluster in which the older member misreads what it stores.

Processes that start together may share the same wrong settings, so acceptance by a joining process does not count.

A restarted seed may start alone before the existing members find it, so its provider sets a discovery period. When the
period ends, the seed stops if it has met more incompatible members than it has compatible peers. Until then, it
presents itself as still joining to those it rejects. Otherwise two processes that started alone would stop each other.

The node reports handshake results to `JoinCheck` and acts on its verdict.
"""

from collections.abc import Collection


class JoinCheck:
    """The results of one incarnation's outgoing handshakes."""

    def __init__(self) -> None:
        self._rejections: dict[str, str] = {}
        """The reason for each current rejection, by member id."""
        self._joining: set[str] = set()
        """Peers that accepted this process while they were still joining."""
        self._is_accepted_by_member = False
        self._veto: str | None = None
        """The reason of a rejection that no acceptance outweighs."""
        self._incompatible: dict[str, str] | None = None
        """The mismatch of each member with different settings, by address. None outside the discovery period."""

    @property
    def is_accepted(self) -> bool:
        return self._is_accepted_by_member or bool(self._joining)

    def joins_too(self, member_id: str) -> bool:
        """True if that peer was itself still joining when it accepted this process."""
        return member_id in self._joining

    def accepted(self, member_id: str, *, joining: bool = False) -> None:
        """Record that a peer accepted our handshake. `joining` is true if the peer has not joined yet."""
        self._rejections.pop(member_id, None)
        if joining:
            self._joining.add(member_id)
        else:
            self._is_accepted_by_member = True

    def rejected(self, member_id: str, reason: str) -> None:
        """Record that a peer of this cluster rejected this process as incompatible."""
        self._rejections[member_id] = reason

    def vetoed(self, reason: str) -> None:
        """Record that an older member runs a release with which this member cannot share a cluster."""
        self._veto = reason

    def expect_members(self) -> None:
        """Start the discovery period, in which existing members may still find this process."""
        self._incompatible = {}

    def met_incompatible(self, address: str, reason: str) -> None:
        """Record a member of this cluster with different settings, regardless of which process is newer."""
        if self._incompatible is not None:
            self._incompatible[address] = reason

    def stop_expecting(self, addresses: Collection[str]) -> str | None:
        """End the discovery period. Returns the reason why this process must stop, or None.

        `addresses` are those of the other members in its view.
        """
        incompatible = self._incompatible or {}
        self._incompatible = None
        unlisted = [reason for address, reason in incompatible.items() if address not in addresses]
        return unlisted[0] if len(unlisted) > len(addresses) else None

    def must_wait(self, earlier: Collection[str]) -> bool:
        """True while a pending handshake with one of the `earlier` members could still decide the join."""
        is_decided = self._is_accepted_by_member or self.reason_against_joining(earlier, waits=True) is not None
        return not is_decided and not self._joining.issuperset(earlier)

    def reason_against_joining(self, earlier: Collection[str], *, waits: bool) -> str | None:
        """Return the reason why this process must not join, or None if there is none so far.

        `earlier` are the members listed at join time. `waits` is true while some of them may still respond.
        """
        if self._veto is not None:
            return self._veto
        if self._is_accepted_by_member or not self._rejections:
            return None
        if waits:
            return self._reason_of_majority(earlier, self._rejections)
        return next(iter(self._rejections.values()))  # no member has accepted in time, so one rejection decides

    def reason_to_stop(self, earlier: Collection[str], members: Collection[str]) -> str | None:
        """Return the reason why this process must stop although it has joined, or None.

        `earlier` are the members listed at join time, and `members` the current peers. A member that is not in
        `earlier` joined independently. Neither process is then the newcomer, so its rejection is one vote among all
        members.
        """
        if self._veto is not None:
            return self._veto
        self._rejections = {id: reason for id, reason in self._rejections.items() if id in members}
        if 2 * len(self._rejections) > len(members):
            return next(iter(self._rejections.values()))
        of_earlier = {id: reason for id, reason in self._rejections.items() if id in earlier}
        return self._reason_of_majority([id for id in earlier if id in members], of_earlier)

    def _reason_of_majority(self, earlier: Collection[str], rejections: dict[str, str]) -> str | None:
        # A rejecting member may predate this process even if it was not listed at join time.
        voters = {*earlier, *rejections} - self._joining
        return next(iter(rejections.values())) if 2 * len(rejections) > len(voters) else None
