"""Node: one incarnation of this process in the cluster.

A blocked incarnation never returns; the process creates a new Node with a new ID. A Node owns what belongs to an
incarnation: its ID, its activations, and what it has cached about other members. It is also the `ClusterServices` that
the provider and the lookup receive.

    joining -> joined -> leaving or aborting
       |          |
       +----------+----> lost

`join` and `leave` have the two procedures, and `topology` reacts to changes of the other members.
"""

import re
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from math import inf
from random import Random
from typing import Any

from dbgrains.actor.cells.cell import Cell
from dbgrains.actor.fence import Fence
from dbgrains.actor.future import Future
from dbgrains.config.durations import in_seconds
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.activation.activator import Activator
from dbgrains.core.activation.lifecycle.drain import fence_all
from dbgrains.core.activation.short_outage import rejection_with_limit
from dbgrains.core.cluster.compatibility import CompatibilityCheck
from dbgrains.core.cluster.hard_fence import HardFence
from dbgrains.core.cluster.heartbeat import Heartbeat
from dbgrains.core.cluster.join import JoinProcedure
from dbgrains.core.cluster.lapsed_registration import LapsedRegistration
from dbgrains.core.cluster.leave import LeaveProcedure
from dbgrains.core.cluster.notice import MemberNotice
from dbgrains.core.cluster.phase import MEMBER_PHASES, JoinPolicy, Phase
from dbgrains.core.cluster.reachability import ReachabilityCheck
from dbgrains.core.cluster.service import Service
from dbgrains.core.cluster.topology import TopologyListener
from dbgrains.core.membership.flapping import FlappingMembers
from dbgrains.core.membership.gossiper import Gossiper
from dbgrains.core.membership.heartbeat import GossipKeys
from dbgrains.core.membership.member_list import MemberList
from dbgrains.core.messaging.grain_client import GrainMessaging
from dbgrains.core.messaging.location_cache import LocationCache
from dbgrains.core.messaging.placement import MemberChooser
from dbgrains.core.messaging.relay import MemberRequests, relay_name
from dbgrains.errors import ClusterNotRunningError, UnreachableError
from dbgrains.interfaces.plugins import OrderedProvider
from dbgrains.logs.logger import get_logger
from dbgrains.model.contract import Fingerprints
from dbgrains.model.topology import NO_VIEW, Member, Topology, View
from dbgrains.remote.events import EndpointRejected
from dbgrains.remote.handshake import HandshakeRefusedError, Lane
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.core.cluster.extensions import NodePlugin
lazy from dbgrains.core.cluster.garbage_collection.manager import GcManager
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.errors import DbgrainsError
lazy from dbgrains.interfaces.plugins import Activation, Answer
lazy from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.util.clock import Clock

log = get_logger(__name__)


class Node:
    """One incarnation, and its components. Only `start`, `stop` and `lost` change `phase`. A block calls `lost`
    during any await, so code that has waited reads `phase` again. A lost node runs no grains, but still needs `stop`.
    """

    def __init__(self, cluster: CoreCluster, former_ids: frozenset[str]) -> None:
        self.cluster = cluster
        self.cluster_name = cluster.name
        self.is_client = cluster.is_client
        system = self.system = cluster.system
        config = self.config = cluster.config
        self.remote = cluster.remote
        self.kinds = {} if cluster.is_client else cluster.kinds
        self.member = Member(id=new_member_id(config.node_name, system.draw_ulid()), address="")
        self.former_ids = former_ids
        """The IDs of this process's blocked incarnations."""
        self.phase = Phase.JOINING
        self.joined_at = inf
        self.lost_reason: str | None = None
        self.plugins: list[NodePlugin] = []
        # The components that get `self` use it later, so it may be incomplete here. `JoinProcedure` starts them.
        self.compatibility = CompatibilityCheck(self)
        self.reachability = ReachabilityCheck(self)
        self.leaving = LeaveProcedure(self)
        self.listener = TopologyListener(self)
        self.members = MemberList(
            system.clock.now, self.listener.topology_changed, self.listener.unreachable, cluster.name
        )
        self.flapping = FlappingMembers()
        self.cache = LocationCache(config.pid_cache_max, config.pid_cache_ttl_s, system.now)
        outbound = GrainMessaging(system, config, cluster, cluster._grain_client)
        self.activator = Activator(system, config, self.kinds.values(), cluster.lookup, outbound)
        hooks = cluster._internals.hooks
        self.activator.pinned = hooks.pinned
        self.activator.around_job = hooks.around_job
        self.activator.before_reminder = hooks.before_reminder
        self.dispatcher: Dispatcher | None = None
        self.gc_manager: GcManager | None = None
        self.heartbeat = Heartbeat(lambda: self.member, self.activator.kinds.values(), system.coarse)
        self.gossiper = Gossiper(
            cluster.name, self.member.id, system, config, self.remote, self.listener, is_client=cluster.is_client,
            heartbeat=self.heartbeat,
        )  # fmt: skip
        self.ordered_provider = cluster.provider if isinstance(cluster.provider, OrderedProvider) else None
        machine = self.gossiper.machine
        self._member_chooser = MemberChooser(
            cluster.kinds.values(), self.members, machine.loads, lambda: self.flapping.ids(system.clock.now()),
            lambda: machine.reliefs,
        )  # fmt: skip
        self._member_requests = MemberRequests(self.member.id, self._ask, system.clock.now, system.random)
        self.view = NO_VIEW
        self.registration: Fence | None = None
        self._view_callbacks: list[Callable[[View], None]] = []
        self.block_callbacks: list[Callable[[str], None]] = []
        self._lapsed_registration: LapsedRegistration | None = None
        self._hard_fence: HardFence | None = None
        self._services: list[str] = []

    async def start(self) -> Dispatcher:
        """Join the cluster. If a step fails, the earlier steps are undone and its error is raised."""
        try:
            dispatcher = await JoinProcedure(self).run()
        except BaseException:
            await self.stop(graceful=True)
            raise
        if self.phase is Phase.LOST:
            await self.stop(graceful=False)
            if self.reachability.has_failed:  # members block an unreachable process before its own check gives up
                raise self.reachability.error()
            raise ClusterNotRunningError(f"{self.member.id} was blocked while it joined {self.cluster_name!r}")
        self.phase, self.joined_at = Phase.JOINED, self.system.now()
        self.compatibility.announce_joined()
        for plugin in self.plugins:
            plugin.joined()
        log.info("joined", **self.log_fields, address=self.member.address, kinds=sorted(self.kinds))
        return dispatcher

    async def stop(self, *, graceful: bool) -> None:
        """Leave within `shutdown_timeout_s`. Errors of plug-ins are logged, not raised."""
        if self.phase is not Phase.LOST:
            self.phase = Phase.LEAVING if graceful else Phase.ABORTING
        await self.leaving.run()

    def lost(self, reason: str) -> None:
        """Handle a block or the loss of the lease: fence the grains, and let the `Lifecycle` rejoin or stop."""
        if self.phase in MEMBER_PHASES:
            self.phase, self.lost_reason = Phase.LOST, reason
            self.gossiper.machine.retire()  # peers will stop responding, which must not make us declare them dead
            if self.dispatcher is not None:  # before the fence, so that the calls it rejects are held for the rejoin
                self.dispatcher.hold_calls(ClusterNotRunningError(f"{self.member.id} is no longer a member: {reason}"))
            fenced_count = fence_all(self.activator, reason)
            log.error(
                "lost",
                reason=reason,
                activations=fenced_count,
                **self.log_fields,
                help="this member was blocked or has lost its lease. It drops its grains, and rejoins or shuts down",
            )
            self.notify("lost its membership", reason)
            if self._hard_fence is not None:  # the grains are fenced, so the process no longer needs to be killed
                self._hard_fence.ended()
            self.cluster._internals.lifecycle.lost(reason)
        elif self.phase is not Phase.LOST and not self.policy.has_leases:
            # Blocked while leaving. The others will not wait for this member, and no lease fences its grains.
            fence_all(self.activator, reason)
            for cell in self.activator.cells():
                self.activator.drop(cell, reason)

    def begin_hard_fence(self) -> None:
        """Guard the registration if it is the lease of the grains. The database lookup guards its own leases."""
        if self.config.hard_fence == "kill" and self.uses_views and not self.is_client:
            hard_fence = HardFence(self.clock.boottime, self.config.lease, log.bind(**self.log_fields))
            hard_fence.begin()
            self._hard_fence = hard_fence

    def release_services(self) -> None:
        """Undo what the provider and the lookup have set up through `ClusterServices`."""
        if self._hard_fence is not None:
            self._hard_fence.ended()
        if self._lapsed_registration is not None:
            self._lapsed_registration.end()
        self._view_callbacks.clear()
        self.block_callbacks.clear()
        for name in self._services:
            self.system.registry.remove(name)

    @property
    def policy(self) -> JoinPolicy:
        """Valid once the lookup has started, which is when it calls `on_view` if it uses views."""
        if not self.uses_views:
            return JoinPolicy.DATABASE
        return JoinPolicy.ORDERED_VIEWS if self.orders_views else JoinPolicy.UNORDERED_VIEWS

    @property
    def peer_ids(self) -> frozenset[str]:
        return frozenset(member.id for member in self.topology.members) - {self.member.id}

    @property
    def log_fields(self) -> dict[str, str]:
        return {"cluster": self.cluster_name, "member": self.member.id}

    def plugin[P: NodePlugin](self, cls: type[P]) -> P:
        return next(plugin for plugin in self.plugins if isinstance(plugin, cls))

    def contracts_changed(self) -> None:
        for plugin in self.plugins:
            plugin.contracts_changed()

    def fingerprints_of(self, member_id: str) -> Mapping[str, str]:
        """The contract fingerprint that a member has gossiped for each of its kinds."""
        gossiped = self.gossiper.machine.published(member_id, GossipKeys.CONTRACTS)
        return gossiped.by_kind if isinstance(gossiped, Fingerprints) else {}

    def has_same_contract(self, member_id: str, kind: str) -> bool:
        """True if a member is known to have the same contract as this one, for a kind that both host."""
        contract = self.kinds[kind].contract
        return contract is None or self.fingerprints_of(member_id).get(kind) == contract.fingerprint

    def install_view(self, view: View) -> None:
        """Pass a new view to the lookup, before any request is routed by it."""
        self.view = view
        for installed in list(self._view_callbacks):
            installed(view)

    # --- ClusterServices, which documents these members ---------------------------------------------------

    @property
    def clock(self) -> Clock:
        return self.system.clock

    @property
    def random(self) -> Random:
        return self.system.random

    @property
    def topology(self) -> Topology:
        return self.members.topology

    @property
    def orders_views(self) -> bool:
        return self.cluster.provider is None or self.ordered_provider is not None

    @property
    def uses_views(self) -> bool:
        return bool(self._view_callbacks)

    @property
    def blocked(self) -> frozenset[str]:
        return self.gossiper.machine.block_list.ids

    def members_seen(self, members: Sequence[Member], view: int = 0) -> None:
        is_numbered = self.ordered_provider is not None and view > 0
        if is_numbered and view < self.view.number:
            return  # a newer list has overtaken this one
        if is_numbered and view > self.view.number:
            self.install_view(View(view, Topology(members)))
        self.gossiper.listed(members)

    def registered_until(self, boottime: float) -> None:
        if self.registration is None:
            self.registration = Fence(self.clock.boottime)
        self.registration.extend(boottime)
        if self._lapsed_registration is None and self.cluster.provider is not None and self.phase in MEMBER_PHASES:
            self._lapsed_registration = LapsedRegistration(self, self.cluster.provider, self.registration)
        if self._hard_fence is not None and self.phase is not Phase.LOST:
            self._hard_fence.renewed(0, boottime)

    def on_view(self, installed: Callable[[View], None]) -> None:
        self._view_callbacks.append(installed)

    def on_block(self, blocked: Callable[[str], None]) -> None:
        self.block_callbacks.append(blocked)

    async def is_reached_by(self, members: Sequence[Member]) -> bool:
        return await self.reachability.is_reached_by(members)

    def expect_members(self, within_s: float) -> None:
        if not self.former_ids:  # a process that rejoins has not changed its settings
            self.compatibility.begin_discovery(within_s)

    def refresh_view(self) -> None:
        if self.ordered_provider is not None and self.phase is not Phase.LOST:
            self.ordered_provider.refresh()

    def serve(self, name: str, answer: Answer) -> None:
        self.system.registry.add(name, Service(name, answer))
        self._services.append(name)

    async def ask(self, member: Member, name: str, message: object, timeout_s: float | timedelta) -> Any:
        timeout_s = in_seconds(timeout_s)
        if member.id:
            return await self._member_requests.ask(member, name, message, timeout_s, self.topology.members)
        return await self._ask_by_address(member, name, message, timeout_s)

    async def _ask_by_address(self, member: Member, name: str, message: object, timeout_s: float) -> object:
        """Ask a process whose ID is unknown, such as a seed. Raises HandshakeRefusedError if the handshake fails."""
        rejections: list[EndpointRejected] = []
        at_address = self.system.event_stream.subscribe(
            EndpointRejected, rejections.append, where=lambda rejection: rejection.address == member.address
        )
        try:
            return await self._ask(member, relay=None, name=name, message=message, timeout_s=timeout_s)
        except UnreachableError as error:
            if rejections:
                raise HandshakeRefusedError(rejections[0].reason, rejections[0].code, rejections[0].peer) from error
            raise
        finally:
            at_address.unsubscribe()
            if self.remote is not None:
                self.remote.close_unused(member.address)  # later requests address the member by its ID

    async def _ask(self, member: Member, relay: Member | None, name: str, message: object, timeout_s: float) -> object:
        """Send one attempt of a request, directly or through a relay."""
        if self.remote is None:
            raise UnreachableError(f"{name} of {member.id} was not asked: this cluster opens no connections")
        reply = Future(self.system, target=f"{name} of {member.id}", asked=type(message), timeout=timeout_s)
        peer, target = (member, name) if relay is None else (relay, relay_name(member.id, name))
        self.remote.post_request(peer.address, peer.id, target, message, reply, reply.deadline, lane=Lane.SYSTEM)
        return await reply

    def say(self, key: str, value: object) -> None:
        self.gossiper.publish(key, value)

    def said(self, key: str) -> Sequence[object]:
        return [owned.entries[key].value for owned in self.gossiper.machine.state.values() if key in owned.entries]

    def choose_member(self, kind: str, identity: str, avoid: frozenset[str] = frozenset()) -> Member | None:
        is_stopping = self.phase not in MEMBER_PHASES
        chosen = self._member_chooser.choose(kind, identity, self.member, avoid, elsewhere=is_stopping)
        if chosen is None and is_stopping and kind in self.kinds:
            return self.member  # the last member: its grains may call each other while they are deactivated
        return chosen

    def activations(self) -> Iterator[Activation]:
        return iter(self.activator.cells())

    def find_activation(self, identity: ClusterIdentity) -> Activation | None:
        hosted = self.activator.kinds.get(identity.kind)
        return None if hosted is None else hosted.cell(identity.identity)

    def is_activating(self, identity: ClusterIdentity) -> bool:
        hosted = self.activator.kinds.get(identity.kind)
        return hosted is not None and hosted.is_activating(identity.identity)

    def passivate(self, activation: Activation) -> None:
        if isinstance(activation, GrainCell) and not activation.is_stopped:
            self.activator.passivate(activation, self.leaving.reply_deadline())

    def drop(self, activation: Activation, reason: str) -> None:
        self.activator.drop(activation, reason)

    def reject_requests(self, fence: Fence, rejection: Callable[[], DbgrainsError]) -> None:
        fence.reject_requests(partial(rejection_with_limit, rejection, fence, self.config.lease))
        for cell in self.system.workers.waiting_cells():  # the fence tracks only the cells without a running turn
            if isinstance(cell, Cell) and cell.fence is fence:
                cell.reject_requests()

    def notify(self, what: str, text: str) -> None:
        self.system.event_stream.publish(MemberNotice(what, text))


def new_member_id(node_name: str | None, ulid: str) -> str:
    """Return `<node name>.<ULID>`, which is unique among all incarnations."""
    name = node_name or re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname().partition(".")[0])[:63] or "node"
    return f"{name}.{ulid}"
