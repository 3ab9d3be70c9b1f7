"""MemberChooser: chooses the member on which a new activation is started.

Each kind has a strategy for that (`ClusterKind.member_strategy`); those that come with dbgrains are in
`model/placement`. Identity lookups ask for a member when an identity is active nowhere.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from dbgrains.errors import ConfigError
from dbgrains.interfaces.state_index import INDEX_LABEL
from dbgrains.model.placement import (
    MemberStrategy,
    NearCallerStrategy,
    PlacementRequest,
    RendezvousStrategy,
    candidates,
)
from dbgrains.model.topology import Member
from dbgrains.util.failure_text import summary_of

if TYPE_CHECKING:
    from dbgrains.grains.kind import ClusterKind
    from dbgrains.membership.member_list import MemberList

NEAR: Final = "near:"
"""Begins a label that names a kind whose grains start near their callers. Its text is the label that counts."""

NO_LOADS: Final[Mapping[str, int]] = MappingProxyType({})


class MemberChooser:
    """Chooses the member for a new activation, by the strategy of its kind.

    Kinds that only other members know use rendezvous hashing, near this process if their hosts say so.
    """

    def __init__(
        self,
        kinds: Iterable[ClusterKind],
        members: MemberList,
        loads: Callable[[str], Mapping[str, int]],
        flapping: Callable[[], frozenset[str]],
        reliefs: Callable[[], Mapping[str, float]],
    ) -> None:
        """`loads(kind)` returns the number of activations per member, `flapping()` members that are lost too often, and
        `reliefs()` those that want less than their share."""
        self._members = members
        self._loads = loads
        self._flapping = flapping
        self._reliefs = reliefs
        self._strategies: dict[str, MemberStrategy] = {kind.name: kind.member_strategy for kind in kinds}
        self._others: dict[str, MemberStrategy] = {"": RendezvousStrategy()}
        """Strategies for kinds that only other members know, by the label that the member shares with the caller."""
        self._counts: dict[str, int] = {}

    def choose(
        self, kind: str, identity: str, requester: Member, avoid: frozenset[str], *, elsewhere: bool
    ) -> Member | None:
        """Return a member that hosts the kind; None when there is none.

        Members in `avoid`, suspected and flapping ones are chosen only if there is no other. `elsewhere` excludes
        `requester`, whatever the strategy says.
        """
        hosts = self._members.topology.hosting(kind)
        if elsewhere:
            hosts = tuple(h for h in hosts if h.id != requester.id)
        if len(hosts) < 2:
            return hosts[0] if hosts else None
        strategy = self._strategies.get(kind) or self._strategy_of_others(kind, hosts)
        counter = self._counts.get(kind, 0)
        self._counts[kind] = counter + 1
        loads = self._loads(kind) if getattr(strategy, "needs_loads", False) else NO_LOADS
        unwanted = avoid | self._members.suspected | self._flapping()
        request = PlacementRequest(kind, identity, hosts, requester, counter, loads, self._reliefs())
        chosen = _ask(strategy, request)
        if chosen.id in unwanted:
            chosen = _ask(strategy, replace(request, hosts=candidates(hosts, unwanted)))
        return chosen

    def _strategy_of_others(self, kind: str, hosts: Iterable[Member]) -> MemberStrategy:
        label = next((found for host in hosts if (found := host.labels.get(f"{NEAR}{kind}"))), "")
        strategy = self._others.get(label)
        if strategy is None:
            strategy = self._others[label] = NearCallerStrategy(label)
        return strategy


def kind_labels(kinds: Iterable[ClusterKind]) -> dict[str, str]:
    """Return labels of a member that tell other processes what they must know of its kinds.

    They say which grains start near their callers, and by which indexes grains are found.
    """
    labels = {}
    for kind in kinds:
        if isinstance(kind.member_strategy, NearCallerStrategy):
            labels[f"{NEAR}{kind.name}"] = kind.member_strategy.label
        if versions := kind.index_versions:
            labels[f"{INDEX_LABEL}{kind.name}"] = versions
    return labels


def _ask(strategy: MemberStrategy, request: PlacementRequest) -> Member:
    """Return the choice of the strategy, after a check: it may be code of the application."""
    try:
        chosen = strategy.choose(request)
    except Exception as error:
        raise ConfigError(f"{_name(strategy, request)} raised {summary_of(error)}") from error
    if not isinstance(chosen, Member):
        raise ConfigError(f"{_name(strategy, request)} returned {chosen!r:.80}; expected one of request.hosts")
    return chosen


def _name(strategy: MemberStrategy, request: PlacementRequest) -> str:
    return f"kind {request.kind!r}: {type(strategy).__name__}.choose"
