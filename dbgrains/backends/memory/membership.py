"""A cluster provider for members in one process, which share an in-memory registry. For tests and small applications.

agent = InMemoryAgent()
Cluster(provider=InMemoryProvider(agent), ...)    # one provider per member, all with the same agent
"""

import asyncio
import time
from dataclasses import dataclass, field
from typing import Final

from dbgrains.core.membership.protocol import is_majority
from dbgrains.errors import ConfigError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.model.topology import Member
from dbgrains.state.memory import MemoryStateStore

REACHED_AGAIN_S: Final = 0.25
"""Interval at which a blocked process checks whether the members can reach it again."""


@dataclass(slots=True)
class _MemberTable:
    """The members, listeners and grain state of one cluster."""

    members: dict[str, Member] = field(default_factory=dict)
    view: int = 0
    """The view number, which increases with each change."""
    listeners: dict[int, ClusterServices] = field(default_factory=dict)
    states: MemoryStateStore = field(default_factory=MemoryStateStore)

    def changed(self) -> None:
        """Advance the view number, as `OrderedProvider` requires."""
        self.view = max(self.view + 1, int(time.time() * 1000))


class InMemoryAgent:
    """The registry that the `InMemoryProvider` of each member shares. It also stores their grains' state.

    Clusters with different names are isolated from each other.
    """

    __slots__ = ("_clusters",)

    def __init__(self) -> None:
        self._clusters: dict[str, _MemberTable] = {}

    def members(self, cluster: str) -> tuple[Member, ...]:
        """The members currently registered in this cluster."""
        table = self._clusters.get(cluster)
        return tuple(table.members.values()) if table else ()

    def register(self, cluster: str, member: Member) -> None:
        """Add or update a member, and notify all listeners."""
        table = self._table(cluster)
        table.members[member.id] = member
        table.changed()
        self._report(cluster)

    def deregister(self, cluster: str, member_id: str) -> None:
        """Remove a member, and notify all listeners."""
        table = self._table(cluster)
        if table.members.pop(member_id, None) is not None:
            table.changed()
            self._report(cluster)

    def evict(self, cluster: str, member_id: str) -> None:
        """Remove a member as if it had been declared dead, and notify it."""
        table = self._table(cluster)
        lost = [s for s in table.listeners.values() if s.member.id == member_id]
        self.deregister(cluster, member_id)
        for services in lost:
            services.lost("its registration was removed")

    def count_votes(self, cluster: str) -> None:
        """Remove the members that a majority has blocked. Only members with a view-based lookup vote."""
        table = self._table(cluster)
        voters = [s for s in table.listeners.values() if s.uses_views and s.member.id in table.members]
        for member_id in list(table.members):
            if is_majority({voter.member.id for voter in voters if member_id in voter.blocked}, table.members):
                self.evict(cluster, member_id)

    def listen(self, cluster: str, services: ClusterServices) -> None:
        """Report the list to `services` now and after each change."""
        table = self._table(cluster)
        table.listeners[id(services)] = services
        services.members_seen(tuple(table.members.values()), table.view)

    def forget(self, cluster: str, services: ClusterServices) -> None:
        """Stop reporting to `services`."""
        self._table(cluster).listeners.pop(id(services), None)

    def states_of(self, cluster: str) -> MemoryStateStore:
        """The state store for a cluster whose lookup has no database."""
        return self._table(cluster).states

    def _table(self, cluster: str) -> _MemberTable:
        return self._clusters.setdefault(cluster, _MemberTable())

    def _report(self, cluster: str) -> None:
        table = self._table(cluster)
        members = tuple(table.members.values())
        view = table.view
        for services in list(table.listeners.values()):
            services.members_seen(members, view)


class InMemoryProvider:
    """Connects one member or client to an `InMemoryAgent`.

    All listeners are notified of a change synchronously, so views are ordered.
    """

    __slots__ = ("_agent", "_services")

    def __init__(self, agent: InMemoryAgent | None = None) -> None:
        if agent is not None and not isinstance(agent, InMemoryAgent):
            raise ConfigError(f"InMemoryProvider: got {agent!r}; expected an InMemoryAgent that all members share")
        self._agent = agent or InMemoryAgent()
        self._services: ClusterServices | None = None

    @property
    def agent(self) -> InMemoryAgent:
        return self._agent

    def states_of(self, cluster: str) -> MemoryStateStore:
        return self._agent.states_of(cluster)

    async def start(self, services: ClusterServices) -> None:
        name = services.cluster_name
        if services.uses_views and not services.is_client:
            services.on_block(lambda _: self._agent.count_votes(name))
            while not await services.is_reached_by(self._agent.members(name)):
                await asyncio.sleep(REACHED_AGAIN_S)
        self._services = services
        if not services.is_client:
            self._agent.register(name, services.member)
        self._agent.listen(name, services)

    async def stop(self, *, graceful: bool) -> None:
        services, self._services = self._services, None
        if services is None:
            return
        self._agent.forget(services.cluster_name, services)
        if graceful and not services.is_client:
            self._agent.deregister(services.cluster_name, services.member.id)

    async def withdraw(self) -> None:
        services = self._services
        if services is not None and services.member.id in {m.id for m in self._agent.members(services.cluster_name)}:
            self._agent.register(services.cluster_name, services.member)

    def refresh(self) -> None:
        """Do nothing: the list is always up to date."""
