"""This process's current list of members, for placement and for callers that wait for a change.

`protocol.Membership` decides which members are listed. Placement avoids members that are suspected or have just
disconnected, if another member can host the grain. They remain members.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches

from dbgrains.concurrency.tasks import settle
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.placement import MemberFilter
from dbgrains.model.topology import Member, Topology, delta

SUSPICION_S = 3.0
"""Time that placement avoids a member after its connection breaks, unless it reconnects sooner."""


@dataclass(frozen=True, slots=True)
class TopologyChanged:
    """Published on the event stream when members join or leave."""

    topology: Topology
    """The members after the change."""
    joined: tuple[Member, ...]
    """The members that were added."""
    left: tuple[Member, ...]
    """The members that were removed, whether they shut down or were blocked."""
    blocked: frozenset[str]
    """The ids of the members that have been blocked."""


class MemberList:
    """The current members of the cluster, as this process sees them: `cluster.member_list`."""

    def __init__(
        self,
        now: Callable[[], float],
        publish: Callable[[TopologyChanged], None],
        unreachable: Callable[[], frozenset[str]] = frozenset,
        cluster: str = "",
    ) -> None:
        """`unreachable` returns the ids of the members that this process cannot currently reach."""
        self._cluster = cluster
        self._now = now
        self._publish = publish
        self._find_unreachable = unreachable
        self._blocked: frozenset[str] = frozenset()
        self._suspected: dict[str, float] = {}
        """By member ID: the time until which placement avoids it."""
        self._waiting: set[asyncio.Future[None]] = set()
        self.topology = Topology()
        """The current members, as a `Topology`."""

    @property
    def members(self) -> tuple[Member, ...]:
        """The live members, sorted by ID."""
        return self.topology.members

    @property
    def blocked(self) -> frozenset[str]:
        """The IDs of the members that have been blocked."""
        return self._blocked

    @property
    def suspected(self) -> frozenset[str]:
        """The members that have just disconnected, or that failed both direct and indirect probes."""
        if not self._suspected:
            return frozenset()
        now = self._now()
        self._suspected = {id_: until for id_, until in self._suspected.items() if until > now}
        return frozenset(self._suspected)

    @property
    def unreachable(self) -> frozenset[str]:
        """The members that this process cannot currently reach. Reading this sends no messages.

        They remain members while others can reach them. A crashed member is included until it is blocked. If all other
        members are included, this process is probably the one that is isolated.
        """
        return self._find_unreachable()

    def select(self, kind: str = "", labels: Mapping[str, str] | None = None) -> tuple[Member, ...]:
        """The members that host `kind`, if given, and have all of `labels`, such as `{"zone": "a"}`."""
        found = self.topology.hosting(kind) if kind else self.topology.members
        return MemberFilter(labels or {}).choose(found)

    def update(self, members: Iterable[Member] | Topology, blocked: frozenset[str] = frozenset()) -> None:
        """Replace the topology, and the ids of the `blocked` members."""
        new = members if isinstance(members, Topology) else Topology(members)
        old = self.topology
        self._blocked = blocked
        if new == old:
            return
        self.topology = new
        change = delta(old, new)
        for member in change.left:
            self._suspected.pop(member.id, None)
        waiting, self._waiting = self._waiting, set()
        for future in waiting:
            settle(future)
        self._publish(TopologyChanged(new, change.joined, change.left, blocked))

    def suspect(self, member_id: str, for_s: float = SUSPICION_S) -> None:
        """Avoid a member for `for_s`: briefly after a disconnect, indefinitely if the failure detector suspects it."""
        if member_id in self.topology:
            self._suspected[member_id] = max(self._suspected.get(member_id, 0.0), self._now() + for_s)

    def trust(self, member_id: str) -> None:
        """Stop avoiding a member, because it has reconnected or shown a sign of life."""
        self._suspected.pop(member_id, None)

    def on_next_change(self) -> asyncio.Future[None]:
        """Return a future that completes at the next membership change."""
        waiting: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.add(waiting)
        waiting.add_done_callback(self._waiting.discard)
        return waiting

    async def settled(self, quiet_s: float, at_most_s: float) -> None:
        """Wait until the membership has been stable for `quiet_s`. Useful when several members start together."""
        until = self._now() + at_most_s
        while self._now() < until:
            changed = self.on_next_change()
            await asyncio.wait((changed,), timeout=quiet_s)
            if not changed.done():
                changed.cancel()
                return

    def describe(self) -> str:
        """Describe the live members and the kinds they host, for error messages."""
        members = self.topology.members
        if not members:
            return f"no members known in cluster {self._cluster!r}"
        shown = ", ".join(m.id for m in members[:8]) + (", ..." if len(members) > 8 else "")
        kinds = sorted({k for m in members for k in m.kinds})
        hosted = ", ".join(kinds[:16]) + (", ..." if len(kinds) > 16 else "")
        noun = "member" if len(members) == 1 else "members"
        return f"{len(members)} {noun} alive: {shown}; they host: {hosted or 'nothing'}"

    def guess(self, identity: ClusterIdentity) -> str:
        """Return a "did you mean" hint for an identity whose kind no member hosts, or an empty string."""
        hosted = {kind for member in self.topology.members for kind in member.kinds}
        if identity.identity in hosted:
            return f"; did you mean {ClusterIdentity(identity.identity, identity.kind)!r}?"
        is_ours = identity.kind.startswith("dbgrains.")  # internal kinds cannot be typos
        near = [] if is_ours else get_close_matches(identity.kind, hosted, n=1)
        return f"; did you mean {near[0]!r}?" if near else ""

    def __repr__(self) -> str:
        return f"MemberList({', '.join(m.id for m in self.topology.members)})"
