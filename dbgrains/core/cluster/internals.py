"""The way into the core for the rest of dbgrains: `internals(cluster)`.

Every plain name on `Cluster` is public for good. So what only capabilities and tools need is on this separate object,
which may change with any release.
"""

import asyncio
from collections.abc import Coroutine, Mapping
from typing import Any

from dbgrains.core.activation.methods.interceptor import Interceptor
from dbgrains.core.cluster.extensions import Hooks
from dbgrains.core.cluster.lifecycle import Lifecycle
from dbgrains.core.messaging.message_check import MessageCheck
from dbgrains.errors import ClusterStateError
from dbgrains.interfaces.capabilities import storage_of
from dbgrains.interfaces.database_check import CheckedStore
from dbgrains.model.topology import by_age
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.grains.contract import GrainContract
lazy from dbgrains.core.grains.method import GrainMethod
lazy from dbgrains.core.messaging.call import ClusterCall
lazy from dbgrains.core.messaging.location_cache import PidCacheStatistics
lazy from dbgrains.errors import ClusterNotRunningError
lazy from dbgrains.interfaces.full_state_store import FullStateStore
lazy from dbgrains.interfaces.state_store import StateStore
lazy from dbgrains.model.topology import Member
lazy from dbgrains.remote.remote import Remote
lazy from dbgrains.remote.serializer import Serializers


def internals(cluster: CoreCluster) -> ClusterInternals:
    return cluster._internals


class ClusterInternals:
    def __init__(self, cluster: CoreCluster, serializers: Serializers, *, owns_system: bool) -> None:
        self._cluster = cluster
        self.hooks = Hooks()
        self.slots: dict[object, Any] = {}
        """Use it through a `Slot`, which knows the type of its value."""
        self.lifecycle = Lifecycle(cluster, owns_system=owns_system)
        self.contracts = ContractRegistry()
        self.serializers = serializers
        """The serializers of `cluster.remote`, if there is one."""
        self.message_check = MessageCheck(serializers)
        self.hosting_hints: dict[str, str] = {}
        """By kind: how to fix a NoMemberForKindError. For kinds that an extension provides."""
        self.has_interceptors = any(isinstance(extension, Interceptor) for extension in cluster.extensions)
        """True if an extension runs code around each request."""
        self.is_development = False
        """True under `dbgrains.testing` and `dbgrains run --dev`, which can afford slow checks for mistakes."""
        self.default_states: FullStateStore | None = None
        """The store if `cluster.states` is None. It is selected on first use, and shared by all activations."""
        self.own_states: StateStore | None = None
        """The in-memory store that is used if there is no database and no other process can be a member."""

    @property
    def node(self) -> Node | None:
        """The latest incarnation. None before the first join."""
        return self._cluster._node

    @property
    def pid_cache_statistics(self) -> PidCacheStatistics:
        """Statistics of the cache for the locations of grains on other members."""
        return self._cluster._running_node("pid_cache_statistics").cache.statistics()

    def other_versions(self, kind: str) -> list[Member]:
        """The members that host another version of a kind than this one, as in a rolling upgrade. Newest first."""
        node = self._cluster._running_node("other_versions")
        hosts = sorted(node.topology.hosting(kind), key=lambda host: by_age(host.id), reverse=True)
        return [host for host in hosts if host.id != node.member.id and not node.has_same_contract(host.id, kind)]

    def forget_location(self, identity: str, kind: str) -> None:
        """Remove a moved grain from the location cache, so that the next call asks the lookup."""
        self._cluster._running_node("forget_location").cache.forget(kind, identity)

    @property
    def hosted_kinds(self) -> Mapping[str, HostedKind]:
        """The kinds that this member hosts, with their activations. For monitoring."""
        return self._cluster._running_node("hosted_kinds").activator.kinds

    def start_pending_saves(self) -> None:
        """Stop waiting for the deadlines of `save_later`: a supervisor may kill this process before it has left."""
        if self.node is not None:
            self.node.activator.leaves_soon = True

    async def abandon(self) -> None:
        """Stop immediately, as if the process had crashed: nothing is announced, and the provider releases nothing.

        For failover tests. Disconnect the lookup's storage first.
        """
        await asyncio.shield(self.lifecycle.begin_shutdown(graceful=False))

    def check_takes_commands(self) -> None:
        """Raise unless this member accepts the commands of operators."""
        cluster = self._cluster
        if not cluster.config.operator_drain:  # despite its name, it allows all commands that change something
            raise ClusterStateError(
                f"member {cluster.member_id} takes no commands: ClusterConfig.operator_drain is off"
            )

    def warn_if_state_outlives(self, data: str) -> None:
        """Call it after storing `data` in memory. Warns once if the state of grains is in a database."""
        if isinstance(self._cluster.states or storage_of(self._cluster.lookup), CheckedStore):
            self._cluster.system.summary.warning_once(
                f"state is persistent, but {data} are in memory, and are lost when this process exits",
                {"help": "pass postgres= or redis= to Cluster instead of separate stores"},
                cluster=self._cluster.name,
            )

    # --- calls, which `MessagingClient` implements and documents ------------------------------------------

    @property
    def can_send(self) -> bool:
        """False before the cluster has started, and after it has stopped."""
        return (self._cluster._dispatcher or self._cluster._dispatcher_while_joining()) is not None

    def not_running(self, what: str) -> ClusterNotRunningError:
        return self._cluster._not_running(what)

    def use_contract(self, contract: GrainContract) -> Mapping[GrainMethod, GrainMethod]:
        return self._cluster._use_contract(contract)

    def send_request(
        self, identity: str, kind: str, message: object, timeout_s: float, headers: Headers | None
    ) -> Coroutine[object, None, object]:
        return self._cluster._send_request(identity, kind, message, timeout_s, headers)

    def begin_request(
        self, identity: str, kind: str, message: object, timeout_s: float | None, headers: Headers | None
    ) -> ClusterCall:
        return self._cluster._begin_request(identity, kind, message, timeout_s, headers)

    async def move_to_newer(self, identity: str, kind: str, rejected_by: tuple[str, ...], timeout_s: float) -> None:
        await self._cluster._move_to_newer(identity, kind, rejected_by, timeout_s)


class ContractRegistry:
    """The contracts of the kinds that this process hosts or calls. The first one for a name wins."""

    def __init__(self) -> None:
        self.by_kind: dict[str, GrainContract] = {}
        self.aliases: dict[GrainContract, Mapping[GrainMethod, GrainMethod]] = {}
        """For each contract, its methods that an earlier contract registered already, and the ones to call instead."""
        self._methods: dict[str, GrainMethod] = {}

    def add(self, contract: GrainContract, remote: Remote | None) -> Mapping[GrainMethod, GrainMethod]:
        aliases = contract.known_from(self._methods)
        if remote is not None:
            contract.register(remote.serializers, besides=aliases)
        for method in contract.methods.values():
            self._methods.setdefault(method.full_name, method)
        first = self.by_kind.setdefault(contract.kind, contract)
        contract.warn_if_changed(first)
        contract.warn_if_decorators_differ(first)
        self.aliases[contract] = aliases
        return aliases
