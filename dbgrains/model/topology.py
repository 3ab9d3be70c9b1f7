"""Topology: the members of a cluster as one immutable value that is equal in every process.

A `Topology` says which members there are; it does not say whether another topology is older. Lookups that keep no
records must know that: if two members disagree about the owner of an identity, the one with the older topology is
wrong. So a `View` is a topology with a number. Providers that can put their lists into one order for all members number
them. Where a provider can't, the number is 0, and two views can only be compared for equality.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from types import MappingProxyType


@dataclass(frozen=True, slots=True)
class Member:
    """One incarnation of one member process.

    `id` is `<node name>.<ULID>`, drawn at process start and never reused; `address` is host:port and may come back with
    another id. `kinds` are the grain kinds that the member hosts; empty for a member that only calls grains.
    """

    id: str
    address: str
    kinds: frozenset[str] = frozenset()
    labels: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}), compare=False)
    """Free text for member filters and strategies, such as zone or version."""


class Topology:
    """Live members, sorted by id. Immutable; equal sets have equal hashes in every process."""

    __slots__ = ("_by_id", "_by_kind", "hash", "members")

    def __init__(self, members: Iterable[Member] = ()) -> None:
        self._by_id: dict[str, Member] = {m.id: m for m in sorted(members, key=lambda m: m.id)}
        self.members: tuple[Member, ...] = tuple(self._by_id.values())
        self._by_kind: dict[str, tuple[Member, ...]] = {}
        digest = hashlib.blake2b(digest_size=8)
        for member in self.members:
            digest.update(f"{member.id}\n".encode())
            for kind in member.kinds:
                self._by_kind[kind] = (*self._by_kind.get(kind, ()), member)
        self.hash: int = int.from_bytes(digest.digest())
        """Hash of the member ids; independent of the order in which they were learned."""

    def hosting(self, kind: str) -> tuple[Member, ...]:
        """Members that host `kind`, sorted by id."""
        return self._by_kind.get(kind, ())

    def get(self, member_id: str) -> Member | None:
        return self._by_id.get(member_id)

    def __contains__(self, member_id: object) -> bool:
        return member_id in self._by_id

    def __len__(self) -> int:
        return len(self.members)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Topology) and self.members == other.members

    def __hash__(self) -> int:
        return self.hash

    def __repr__(self) -> str:
        return f"Topology({', '.join(m.id for m in self.members)})"


@dataclass(frozen=True, slots=True)
class TopologyDelta:
    """Difference between one topology and the next."""

    joined: tuple[Member, ...]
    left: tuple[Member, ...]

    def __bool__(self) -> bool:
        return bool(self.joined or self.left)


def delta(old: Topology, new: Topology) -> TopologyDelta:
    return TopologyDelta(
        joined=tuple(m for m in new.members if m.id not in old),
        left=tuple(m for m in old.members if m.id not in new),
    )


@dataclass(frozen=True, slots=True, order=True)
class ViewTag:
    """Short name of a view, for messages."""

    number: int
    """Place in the order of the provider's lists; 0 if the provider can't order them."""

    hash: int
    """Hash of the members with their kinds and weights."""

    def __str__(self) -> str:
        return f"{self.number}:{self.hash:016x}"


class Age(Enum):
    """Relation of another process's view to our own."""

    SAME = "same"
    OLDER = "older"
    NEWER = "newer"
    DIFFERENT = "different"
    """Unknown: either of the two may be newer."""


def age(other: ViewTag, own: ViewTag) -> Age:
    """Relation of `other` to `own`. Two different lists never have the same number, so hashes decide only without
    numbers."""
    if other == own:
        return Age.SAME
    if not other.number or not own.number or other.number == own.number:
        return Age.DIFFERENT
    return Age.OLDER if other.number < own.number else Age.NEWER


@dataclass(frozen=True)
class View:
    """Topology with its place in the provider's order. Equal tags mean equal owners in every process."""

    number: int
    topology: Topology

    @property
    def is_ordered(self) -> bool:
        """True if the provider has numbered the view."""
        return self.number > 0

    @cached_property
    def tag(self) -> ViewTag:
        """Short name of the view in messages."""
        digest = hashlib.blake2b(digest_size=8)
        for member in self.topology.members:
            row = "\t".join([member.id, member.labels.get("weight", ""), *sorted(member.kinds)])
            digest.update(row.encode() + b"\n")
        return ViewTag(self.number, int.from_bytes(digest.digest()))

    def others(self, member_id: str) -> tuple[Member, ...]:
        return tuple(member for member in self.topology.members if member.id != member_id)

    def __contains__(self, member_id: object) -> bool:
        return member_id in self.topology

    def __repr__(self) -> str:
        return f"View({self.number}: {', '.join(member.id for member in self.topology.members)})"


NO_VIEW = View(0, Topology())
"""View before the first list of the provider."""


def is_older(one_id: str, other_id: str) -> bool:
    return by_age(one_id) < by_age(other_id)


def by_age(member_id: str) -> str:
    """Sort key of an incarnation, smaller for older ones: the ULIDs of ids sort by time."""
    return member_id.rpartition(".")[2]
