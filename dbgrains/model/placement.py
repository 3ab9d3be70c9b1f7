"""Placement strategies, which choose the member for a new activation among those that host its kind.

A `MemberStrategy` gets all its inputs in a `PlacementRequest`, and uses no clock or randomness. Its choice is only a
proposal: the identity lookup decides which member may activate the grain.

`Rendezvous` implements rendezvous (highest random weight) hashing, for the default strategy and for the lookups without
a database. Each member gets a score for each key, and the best score wins. When a member joins or leaves, only its own
keys move, and the result does not depend on the order of joins.
"""

import hashlib
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from dbgrains.config import check_part, check_text
from dbgrains.errors import ConfigError
from dbgrains.model.topology import Member

SLOTS: Final = 1 << 15

NO_RELIEFS: Final[Mapping[str, float]] = frozendict()

_FOLD: Final = hashlib.blake2b(digest_size=4)
"""An empty hasher to copy. Constructing one would take a fifth of the time of an owner lookup."""


@dataclass(frozen=True, slots=True)
class PlacementRequest:
    """The inputs from which a strategy places one identity."""

    kind: str
    """The name of the grain's kind."""
    identity: str
    """The ID of the grain to place."""
    hosts: tuple[Member, ...]
    """The candidate members, sorted by id. Never empty."""

    requester: Member
    """The member or client that is placing the grain. It need not host the kind."""

    counter: int
    """The number of earlier placements of this kind by the requester."""

    loads: Mapping[str, int] = frozendict()
    """The number of activations of this kind by member id, as of the latest heartbeats, so slightly stale. Empty unless
    the strategy sets `needs_loads = True`.
    """

    reliefs: Mapping[str, float] = field(default_factory=lambda: NO_RELIEFS)
    """By member id, the fraction of its usual grains that an overloaded member is shedding."""


class MemberStrategy(Protocol):
    """Chooses one of `request.hosts` for a new activation. `choose` must not block or raise."""

    def choose(self, request: PlacementRequest) -> Member:
        """Return one of `request.hosts`."""


def _checked(strategy: MemberStrategy | None) -> MemberStrategy | None:
    if strategy is not None:
        check_part("otherwise", strategy, "choose", "RoundRobinStrategy()")
    return strategy


class RendezvousStrategy:
    """The default strategy: hashes the identity, so that all callers with the same view choose the same member.

    Concurrent first calls from different members therefore do not compete for the activation. A member's `weight` label
    sets its relative fraction of the grains.
    """

    __slots__ = ("_reliefs", "_ring")

    def __init__(self) -> None:
        self._ring = Rendezvous(())
        self._reliefs = NO_RELIEFS

    def choose(self, request: PlacementRequest) -> Member:
        ring = self._ring
        if ring.members != request.hosts or self._reliefs != request.reliefs:
            self._reliefs = request.reliefs
            ring = self._ring = Rendezvous(request.hosts, weights_of(request.hosts, request.reliefs), base=ring)
        return ring.owner_of(f"{request.kind}/{request.identity}") or request.hosts[0]


class RoundRobinStrategy:
    """Chooses each member in turn. Each requester has its own counter."""

    __slots__ = ()

    def choose(self, request: PlacementRequest) -> Member:
        return request.hosts[request.counter % len(request.hosts)]


class LocalAffinityStrategy:
    """Chooses the requester if it hosts the kind, and delegates to `otherwise` if not.

    Use it for grains that are mostly called from the member that calls them first.
    """

    __slots__ = ("otherwise",)

    def __init__(self, otherwise: MemberStrategy | None = None) -> None:
        self.otherwise: MemberStrategy = _checked(otherwise) or RendezvousStrategy()

    def choose(self, request: PlacementRequest) -> Member:
        for host in request.hosts:
            if host.id == request.requester.id:
                return host
        return self.otherwise.choose(request)


class LeastActivationsStrategy:
    """Chooses the member with the fewest activations of the kind, breaking ties with `RendezvousStrategy`.

    The counts come from heartbeats, plus the requester's own placements since then. A member whose first heartbeat has
    not arrived is treated as empty.
    """

    __slots__ = ("_loads", "_placed", "_ties")

    needs_loads = True

    def __init__(self) -> None:
        self._loads: Mapping[str, int] = {}
        self._placed: dict[str, int] = {}
        self._ties = RendezvousStrategy()

    def choose(self, request: PlacementRequest) -> Member:
        if request.loads != self._loads:
            self._loads, self._placed = request.loads, {}
        loads = [
            (request.loads.get(host.id, 0) + self._placed.get(host.id, 0)) / (1 - request.reliefs.get(host.id, 0.0))
            for host in request.hosts
        ]
        least = min(loads)
        fewest = [host for host, load in zip(request.hosts, loads, strict=True) if load == least]
        chosen = self._ties.choose(replace(request, hosts=tuple(fewest))) if len(fewest) > 1 else fewest[0]
        self._placed[chosen.id] = self._placed.get(chosen.id, 0) + 1
        return chosen


@dataclass(frozen=True, slots=True)
class MemberFilter:
    """Selects the members that have all of these labels."""

    labels: Mapping[str, str]

    def choose(self, members: tuple[Member, ...]) -> tuple[Member, ...]:
        wanted = self.labels.items()
        return tuple(m for m in members if all(m.labels.get(key) == value for key, value in wanted))


class LabelledStrategy:
    """Restricts placement to members with these labels, and lets `otherwise` choose among them.

    If no member matches, all members are candidates. Example: `LabelledStrategy({"zone": "a"})`.
    """

    __slots__ = ("_filter", "otherwise")

    def __init__(self, labels: Mapping[str, str], otherwise: MemberStrategy | None = None) -> None:
        if not isinstance(labels, Mapping):
            raise ConfigError(f"labels: got {labels!r:.80}; expected a mapping such as {{'zone': 'a'}}")
        self._filter = MemberFilter(dict(labels))
        self.otherwise: MemberStrategy = _checked(otherwise) or RendezvousStrategy()

    def choose(self, request: PlacementRequest) -> Member:
        fitting = self._filter.choose(request.hosts) or request.hosts
        return self.otherwise.choose(replace(request, hosts=fitting))


class NearCallerStrategy:
    """Restricts placement to members whose `label` has the same value as the requester's, and lets `otherwise` choose.

    If no member matches, all members are candidates. `NearCallerStrategy("zone")` activates a grain in the zone of its
    first caller, which saves cross-zone traffic. Members and clients set their zone with `ClusterConfig(labels={"zone":
    "a"})`. Clients that have not registered the kind follow this strategy too, but use the default for `otherwise`.
    """

    __slots__ = ("label", "otherwise")

    def __init__(self, label: str, otherwise: MemberStrategy | None = None) -> None:
        self.label = check_text("NearCallerStrategy: label", label)
        self.otherwise: MemberStrategy = _checked(otherwise) or RendezvousStrategy()

    def choose(self, request: PlacementRequest) -> Member:
        value = request.requester.labels.get(self.label)
        near = () if value is None else MemberFilter({self.label: value}).choose(request.hosts)
        return self.otherwise.choose(replace(request, hosts=near or request.hosts))


def weights_of(members: Sequence[Member], reliefs: Mapping[str, float] = NO_RELIEFS) -> dict[str, float]:
    """Each member's `weight` label, reduced by its relief. A label that is not a number >= 0 is treated as 1."""
    weights = {}
    for member in members:
        try:
            weight = float(member.labels.get("weight", 1.0))
        except ValueError:
            continue
        if 0 <= weight < float("inf"):
            weights[member.id] = weight
    return weights | {id_: weights.get(id_, 1.0) * (1 - relief) for id_, relief in reliefs.items()}


def candidates(hosts: tuple[Member, ...], avoid: Collection[str]) -> tuple[Member, ...]:
    """The hosts that are not in `avoid`, or all hosts if that leaves none."""
    if not avoid:
        return hosts
    return tuple(h for h in hosts if h.id not in avoid) or hosts


class Rendezvous:
    """Assigns keys to a fixed set of members by weighted rendezvous hashing.

    Scoring takes one hash per member, which is too slow to do per request. Keys are therefore hashed into a fixed
    number of slots, and each slot's owner is computed on first use and cached. This skews the distribution by about
    sqrt(members / SLOTS): 2% with 16 members, 6% with 100.

    `weights` maps member ids to relative weights. The default is 1, and a member with weight 0 owns nothing. All
    processes must use the same members, weights and slots to agree on owners.

    `base` is an instance for an earlier, similar set of members. It only saves work: scores never change, so a cached
    owner that is still a member needs to be compared only with the new members.
    """

    __slots__ = (
        "_new_scorers",
        "_owners",
        "_previous_owners",
        "_scorers",
        "_unchanged_members",
        "_weights",
        "members",
        "slots",
    )

    def __init__(
        self,
        members: Sequence[Member],
        weights: Mapping[str, float] | None = None,
        *,
        slots: int = SLOTS,
        base: Rendezvous | None = None,
    ) -> None:
        self.members = tuple(sorted(members, key=lambda m: m.id))
        self.slots = slots
        weights = weights or {}
        self._weights = {m.id: weights.get(m.id, 1.0) for m in self.members}
        # Hash each member id once. Scoring copies that hasher and appends the slot.
        self._scorers = [
            (hashlib.blake2b(f"{m.id}\n".encode(), digest_size=8), weight, m)
            for m in self.members
            if (weight := self._weights[m.id]) > 0
        ]
        # Each slot's winning cost and member are cached on first use.
        self._owners: dict[int, tuple[float, Member] | None] = {}
        # Reuse the results of `base`, an earlier topology: only new or reweighted members can beat an owner that stays.
        self._previous_owners: dict[int, tuple[float, Member] | None] = {}
        self._unchanged_members: dict[str, Member] = {}
        if base is not None and base.slots == slots:
            self._previous_owners = base._owners
            self._unchanged_members = {m.id: m for m in self.members if base._weights.get(m.id) == self._weights[m.id]}
        self._new_scorers = [scorer for scorer in self._scorers if scorer[2].id not in self._unchanged_members]

    def owner_of(self, key: str) -> Member | None:
        hasher = _FOLD.copy()
        hasher.update(key.encode())
        slot = int.from_bytes(hasher.digest()) % self.slots
        try:
            owner = self._owners[slot]
        except KeyError:
            owner = self._owners[slot] = self._score(slot)
        return None if owner is None else owner[1]

    def _score(self, slot: int) -> tuple[float, Member] | None:
        """The member with the lowest cost for a slot, and that cost. Every process must compute the same winner.

        A member's cost depends only on its id, its weight and the slot. So if the winner in the previous topology is
        still here, only the members that have joined or changed their weight since then can beat it.
        """
        text = b"%d" % slot
        best: tuple[float, Member] | None = None
        scorers = self._scorers
        known = self._previous_owners.get(slot)
        if known is not None and (stays := self._unchanged_members.get(known[1].id)) is not None:
            best, scorers = (known[0], stays), self._new_scorers
        for prefix, weight, member in scorers:
            hasher = prefix.copy()
            hasher.update(text)
            # An exponential draw with rate `weight`: the smallest wins in proportion to the weights.
            uniform = (int.from_bytes(hasher.digest()) + 1) / (1 << 64)
            cost = -math.log(uniform) / weight
            if best is None or (cost, member.id) < (best[0], best[1].id):
                best = (cost, member)
        return best
