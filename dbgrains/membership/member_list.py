"""The members as this process sees them now: for placement, and for callers that wait for a change.

`protocol.Membership` decides which members are in the list. Placement avoids members that are suspected or whose
connection just broke, while another member can host. That is only a hint: they stay members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches

from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.placement import MemberFilter
from dbgrains.model.topology import Member, Topology, delta

SUSPICION_S = 3.0
"""Time for which placement avoids a member whose connection broke, unless it connects again before."""


@dataclass(frozen=True, slots=True)
class TopologyChanged:
    """Event on the event stream: the members of the cluster have changed."""

    topology: Topology
    joined: tuple[Member, ...]
    left: tuple[Member, ...]
    blocked: frozenset[str]
    """Ids of incarnations that never come back."""


class MemberList:
    """Current topology, with futures for callers that wait for its next change."""

    def __init__(
        self,
        now: Callable[[], float],
        publish: Callable[[TopologyChanged], None],
        unreachable: Callable[[], frozenset[str]] = frozenset,
    ) -> None:
        """`unreachable` returns the ids of the members that this process can't reach now."""
        self._now = now
        self._publish = publish
        self._find_unreachable = unreachable
        self._blocked: frozenset[str] = frozenset()
        self._suspected: dict[str, float] = {}
        self._waiting: set[asyncio.Future[None]] = set()
        self.topology = Topology()

    @property
    def members(self) -> tuple[Member, ...]:
        return self.topology.members

    @property
    def blocked(self) -> frozenset[str]:
        return self._blocked

    @property
    def suspected(self) -> frozenset[str]:
        """Members whose connection broke a moment ago and has not come back, or that no member reaches."""
        if not self._suspected:
            return frozenset()
        now = self._now()
        self._suspected = {id_: until for id_, until in self._suspected.items() if until > now}
        return frozenset(self._suspected)

    @property
    def unreachable(self) -> frozenset[str]:
        """Members that this process can't reach now, by what gossip and links know: reading it sends nothing.

        They stay members while others reach them. A member that has just died is among them until it is blocked.
        If all other members are in it, this process is probably the one that is cut off.
        """
        return self._find_unreachable()

    def select(self, kind: str = "", labels: Mapping[str, str] | None = None) -> tuple[Member, ...]:
        """The members that host `kind` (if given) and carry all these labels, such as `{"zone": "a"}`."""
        found = self.topology.hosting(kind) if kind else self.topology.members
        return MemberFilter(labels or {}).choose(found)

    def update(self, members: Iterable[Member] | Topology, blocked: frozenset[str] = frozenset()) -> None:
        """Replace the topology; `blocked` are incarnations that never come back."""
        new = members if isinstance(members, Topology) else Topology(members)
        old, self._blocked = self.topology, blocked
        if new == old:
            return
        self.topology = new
        change = delta(old, new)
        for member in change.left:
            self._suspected.pop(member.id, None)
        waiting, self._waiting = self._waiting, set()
        for future in waiting:
            if not future.done():
                future.set_result(None)
        self._publish(TopologyChanged(new, change.joined, change.left, blocked))

    def suspect(self, member_id: str, for_s: float = SUSPICION_S) -> None:
        """Note that the connection to a member broke, or that no member reaches it (`for_s` is infinite then)."""
        if member_id in self.topology:
            self._suspected[member_id] = max(self._suspected.get(member_id, 0.0), self._now() + for_s)

    def trust(self, member_id: str) -> None:
        """Note that a member is connected again or was heard of."""
        self._suspected.pop(member_id, None)

    def on_next_change(self) -> asyncio.Future[None]:
        """Future that is done at the next change; for callers that wait for something else as well."""
        waiting: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.add(waiting)
        waiting.add_done_callback(self._waiting.discard)
        return waiting

    async def settled(self, quiet_s: float, at_most_s: float) -> None:
        """Wait until the members have not changed for `quiet_s`, because several may start at the same time."""
        until = self._now() + at_most_s
        while self._now() < until:
            changed = self.on_next_change()
            await asyncio.wait((changed,), timeout=quiet_s)
            if not changed.done():
                changed.cancel()
                return

    def describe(self) -> str:
        """Members that are alive and the kinds that they host, for an error text."""
        members = self.topology.members
        if not members:
            return "no members known"
        shown = ", ".join(m.id for m in members[:8]) + (", ..." if len(members) > 8 else "")
        kinds = sorted({k for m in members for k in m.kinds})
        hosted = ", ".join(kinds[:16]) + (", ..." if len(kinds) > 16 else "")
        noun = "member" if len(members) == 1 else "members"
        return f"{len(members)} {noun} alive: {shown}; they host: {hosted or 'nothing'}"

    def guess(self, identity: ClusterIdentity) -> str:
        """The name that was probably meant by one whose kind no member hosts, for an error text; often empty."""
        hosted = {kind for member in self.topology.members for kind in member.kinds}
        if identity.identity in hosted:
            return f"; did you mean {ClusterIdentity(identity.identity, identity.kind)!r}?"
        is_ours = identity.kind.startswith("dbgrains.")  # no user has typed it
        near = [] if is_ours else get_close_matches(identity.kind, hosted, n=1)
        return f"; did you mean {near[0]!r}?" if near else ""

    def __repr__(self) -> str:
        return f"MemberList({', '.join(m.id for m in self.topology.members)})"
