"""Chooses the member that hosts a new activation.

Identity lookups call this for a grain that is not active anywhere. Each kind has a strategy
(`ClusterKind.member_strategy`); the built-in ones are in `model.placement`.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from dbgrains.errors import ConfigError
from dbgrains.errors.failure_text import summary_of
from dbgrains.interfaces.state_index import INDEX_LABEL
from dbgrains.model.placement import (
    MemberStrategy,
    NearCallerStrategy,
    PlacementRequest,
    RendezvousStrategy,
    candidates,
)
from dbgrains.model.topology import Member
lazy from dbgrains.core.grains.kind import ClusterKind
lazy from dbgrains.core.membership.member_list import MemberList

NEAR: Final = "near:"
"""Prefix of the member label for a kind that is placed near its callers. The value is the name of the label that caller
and host must share.
"""

NO_LOADS: Final[Mapping[str, int]] = frozendict()


class MemberChooser:
    """Applies each kind's strategy. A kind that is not registered here uses rendezvous hashing, or what its hosts'
    labels specify.
    """

    def __init__(
        self,
        kinds: Iterable[ClusterKind],
        members: MemberList,
        loads: Callable[[str], Mapping[str, int]],
        flapping: Callable[[], frozenset[str]],
        reliefs: Callable[[], Mapping[str, float]],
    ) -> None:
        """`loads(kind)` returns activations per member, `flapping()` the members that keep failing, and `reliefs()` the
        members that ask for less load.
        """
        self._members = members
        self._loads = loads
        self._flapping = flapping
        self._reliefs = reliefs
        self._strategies: dict[str, MemberStrategy] = {kind.name: kind.member_strategy for kind in kinds}
        self._remote_strategies: dict[str, MemberStrategy] = {"": RendezvousStrategy()}
        """Strategies for kinds that this process has not registered, by their `NEAR` label."""
        self._counts: dict[str, int] = {}

    def choose(
        self, kind: str, identity: str, requester: Member, avoid: frozenset[str], *, elsewhere: bool
    ) -> Member | None:
        """A member that hosts the kind, or None.

        Members in `avoid`, suspected members and flapping members are a last resort. `elsewhere` excludes `requester`,
        whatever the strategy.
        """
        hosts = self._members.topology.hosting(kind)
        if elsewhere:
            hosts = tuple(h for h in hosts if h.id != requester.id)
        if len(hosts) < 2:
            return hosts[0] if hosts else None
        strategy = self._strategies.get(kind) or self._remote_strategy(kind, hosts)
        counter = self._counts.get(kind, 0)
        self._counts[kind] = counter + 1
        loads = self._loads(kind) if getattr(strategy, "needs_loads", False) else NO_LOADS
        unwanted = avoid | self._members.suspected | self._flapping()
        request = PlacementRequest(kind, identity, hosts, requester, counter, loads, self._reliefs())
        chosen = _run_strategy(strategy, request)
        if chosen.id in unwanted:
            chosen = _run_strategy(strategy, replace(request, hosts=candidates(hosts, unwanted)))
        return chosen

    def _remote_strategy(self, kind: str, hosts: Iterable[Member]) -> MemberStrategy:
        label = next((found for host in hosts if (found := host.labels.get(f"{NEAR}{kind}"))), "")
        strategy = self._remote_strategies.get(label)
        if strategy is None:
            strategy = self._remote_strategies[label] = NearCallerStrategy(label)
        return strategy


def kind_labels(kinds: Iterable[ClusterKind]) -> dict[str, str]:
    """The member labels that describe its kinds to other processes: near-caller placement, and index versions."""
    labels = {}
    for kind in kinds:
        if isinstance(kind.member_strategy, NearCallerStrategy):
            labels[f"{NEAR}{kind.name}"] = kind.member_strategy.label
        if versions := kind.index_versions:
            labels[f"{INDEX_LABEL}{kind.name}"] = versions
    return labels


def _run_strategy(strategy: MemberStrategy, request: PlacementRequest) -> Member:
    """Run a strategy and validate its result, because it may be application code."""
    try:
        chosen = strategy.choose(request)
    except Exception as error:
        raise ConfigError(f"{_name(strategy, request)} raised {summary_of(error)}") from error
    if not isinstance(chosen, Member):
        raise ConfigError(f"{_name(strategy, request)} returned {chosen!r:.80}; expected one of request.hosts")
    return chosen


def _name(strategy: MemberStrategy, request: PlacementRequest) -> str:
    return f"kind {request.kind!r}: {type(strategy).__name__}.choose"
