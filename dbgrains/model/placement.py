"""Placement: the member on which a new activation is started, chosen among those that host the kind.

Start reading with `MemberStrategy`; the classes below it are the strategies that come with the package. A strategy gets
everything that it may decide from as a value; it reads no clock and draws no random numbers. Its answer is a proposal:
the identity lookup decides which member may activate.

`Rendezvous` finds the owner of a key, for strategies and for lookups without a database, by highest random weight
("rendezvous") hashing. Each member gets a score for each key, and the highest score owns it. So a member that leaves
moves only the keys that it owned, a member that joins takes only those that it now owns, and the order in which members
came does not matter.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final, Protocol

from dbgrains.config import check_part, check_text
from dbgrains.errors import ConfigError
from dbgrains.model.topology import Member

SLOTS: Final = 1 << 15

NO_RELIEFS: Final[Mapping[str, float]] = MappingProxyType({})

_FOLD: Final = hashlib.blake2b(digest_size=4)
"""Empty hasher, to be copied: making a new one takes a fifth of the time that finding an owner takes."""


@dataclass(frozen=True, slots=True)
class PlacementRequest:
    """Facts that a strategy may use to place one identity."""

    kind: str
    identity: str
    hosts: tuple[Member, ...]
    """Members to choose from, sorted by id; never empty."""

    requester: Member
    """Member that asks for the placement. It need not host the kind."""

    counter: int
    """Number of earlier placements of this kind by the requester."""

    loads: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Member id → activations of this kind there, by its last heartbeat, so some rounds old. Only for strategies with
    `needs_loads = True`."""

    reliefs: Mapping[str, float] = field(default_factory=lambda: NO_RELIEFS)
    """Member id → part of its usual share that a member doesn't want now, because it is much busier than others."""


class MemberStrategy(Protocol):
    """Strategy that chooses one of `request.hosts`. `choose` must not wait and must not raise."""

    def choose(self, request: PlacementRequest) -> Member: ...


def _checked(strategy: MemberStrategy | None) -> MemberStrategy | None:
    if strategy is not None:
        check_part("otherwise", strategy, "choose", "RoundRobinStrategy()")
    return strategy


class RendezvousStrategy:
    """Default strategy: an identity goes to the same member, whichever member asks, while the members stay.

    So callers on different members that meet an unknown identity at the same time ask the same member, and only one of
    them has to wait for the activation. A label `weight` on a member gives it a proportional share.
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
    """Strategy that takes each member in turn; each requester counts for itself."""

    __slots__ = ()

    def choose(self, request: PlacementRequest) -> Member:
        return request.hosts[request.counter % len(request.hosts)]


class LocalAffinityStrategy:
    """Strategy that takes the requester if it hosts the kind, otherwise the choice of `otherwise`.

    For grains that are called mostly from the member that needed them first.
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
    """Strategy that takes the member with the fewest activations of the kind; among equal ones, as
    `RendezvousStrategy`.

    Heartbeats are some rounds old, so placements that a requester has made in the meantime are added. A member whose
    heartbeat has not arrived yet counts as empty.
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
    """Filter for members that carry all of these labels."""

    labels: Mapping[str, str]

    def choose(self, members: tuple[Member, ...]) -> tuple[Member, ...]:
        wanted = self.labels.items()
        return tuple(m for m in members if all(m.labels.get(key) == value for key, value in wanted))


class LabelledStrategy:
    """Strategy that takes only members with these labels, chosen by `otherwise`; any member while none has them.

    For kinds that belong near something else: `LabelledStrategy({"zone": "a"})`.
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
    """Strategy that takes only members that have the same label as the requester, chosen by `otherwise`; any member
    while there is none.

    For traffic that costs money or time, `NearCallerStrategy("zone")`: a grain starts in the zone of its first caller.
    Members and clients say theirs in `ClusterConfig(labels={"zone": "a"})`. Clients need not have the kind to use it,
    but those that haven't take the default for `otherwise`.
    """

    __slots__ = ("label", "otherwise")

    def __init__(self, label: str, otherwise: MemberStrategy | None = None) -> None:
        self.label = check_text("NearCallerStrategy: label", label)
        self.otherwise: MemberStrategy = _checked(otherwise) or RendezvousStrategy()

    def choose(self, request: PlacementRequest) -> Member:
        place = request.requester.labels.get(self.label)
        near = () if place is None else MemberFilter({self.label: place}).choose(request.hosts)
        return self.otherwise.choose(replace(request, hosts=near or request.hosts))


def weights_of(members: Sequence[Member], reliefs: Mapping[str, float] = NO_RELIEFS) -> dict[str, float]:
    """Shares by the members' label `weight`, less their reliefs; a label that is not a number >= 0 counts as 1."""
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
    """Hosts without the ids to `avoid`; all hosts if none is left."""
    if not avoid:
        return hosts
    return tuple(h for h in hosts if h.id not in avoid) or hosts


def slot_of(key: str, slots: int = SLOTS) -> int:
    """Slot of a key; the same in every process."""
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=4).digest()) % slots


class Rendezvous:
    """Owners of all keys for one fixed set of members.

    A score costs one hash per member, too much for each request. So one hash maps keys to a fixed number of slots,
    slots have the scores, and the owner of a slot is computed when it is first needed. Shares then differ from the
    ideal by about sqrt(members / SLOTS): 2 % at 16 members, 6 % at 100.

    `weights` (by member id, default 1) give a member a proportional share; 0 gives it nothing. All members must use the
    same set, weights and slots to get the same answer.

    `base` is an earlier object that has most of the members; it changes only the cost. Scores of members that stay do
    not change, so only new members are scored, and all members only for the slots of those that left.
    """

    __slots__ = ("_joined", "_known", "_owners", "_scorers", "_staying", "_weights", "members", "slots")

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
        # The member's half of each hash, done once; a score continues a copy of it with the slot.
        self._scorers = [
            (hashlib.blake2b(f"{m.id}\n".encode(), digest_size=8), weight, m)
            for m in self.members
            if (weight := self._weights[m.id]) > 0
        ]
        self._owners: dict[int, tuple[float, Member] | None] = {}
        self._known: dict[int, tuple[float, Member] | None] = {}
        self._staying: dict[str, Member] = {}
        if base is not None and base.slots == slots:
            self._known = base._owners
            self._staying = {m.id: m for m in self.members if base._weights.get(m.id) == self._weights[m.id]}
        self._joined = [scorer for scorer in self._scorers if scorer[2].id not in self._staying]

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
        text = b"%d" % slot
        best: tuple[float, Member] | None = None
        scorers = self._scorers
        known = self._known.get(slot)
        if known is not None and (stays := self._staying.get(known[1].id)) is not None:
            best, scorers = (known[0], stays), self._joined
        for prefix, weight, member in scorers:
            hasher = prefix.copy()
            hasher.update(text)
            # An exponential draw with rate `weight`: the smallest wins in proportion to the weights.
            uniform = (int.from_bytes(hasher.digest()) + 1) / (1 << 64)
            cost = -math.log(uniform) / weight
            if best is None or (cost, member.id) < (best[0], best[1].id):
                best = (cost, member)
        return best

    def __repr__(self) -> str:
        return f"Rendezvous({', '.join(m.id for m in self.members)})"
