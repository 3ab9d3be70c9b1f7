"""Node: this process as one incarnation in the cluster, from its id to its end.

An incarnation that the cluster has blocked never comes back; the process makes a new Node with a new id. The Node
owns what belongs to an incarnation: its id, its activations, and what it remembers of other members. `Cluster` owns
what outlives it: the actor system, the kinds, and the plug-ins.

Start reading with `Node.start`. It starts from the inside out: first the port is open and its address known, then the
lookup may grant activations, then other members learn of this one. Stopping is the exact reverse, with the drain
between: first no more grains are placed here, then the activations end, then their leases, then the port.

Providers and lookups use the Node as their `interfaces.ClusterServices`. The gossiper and the links report to it.
`join_check` decides whether this process fits into the cluster.
"""

from __future__ import annotations

import asyncio
import math
import re
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from dbgrains.activation.activation import GrainCell
from dbgrains.activation.catalog import Activator, serve_grain_names, stop_serving_grain_names
from dbgrains.activation.deactivate import drain, drop, fence
from dbgrains.activation.delivery import Activate
from dbgrains.actor.cell import Cell
from dbgrains.actor.fence import Gate
from dbgrains.actor.future import Future
from dbgrains.cluster.health import HardFence, Heartbeat, LoopStalled, MemberNotice, Watchdog
from dbgrains.cluster.lapsed_registration import LapsedRegistration
from dbgrains.cluster.service import Service
from dbgrains.errors import AlreadyStartedError, ClusterNotRunningError, ConfigError, HandshakeError, UnreachableError
from dbgrains.interfaces.plugins import OrderedProvider
from dbgrains.logger import get_logger
from dbgrains.membership.block_list import MemberBlocked, MemberCleared
from dbgrains.membership.codec import size_of
from dbgrains.membership.features import feature_labels
from dbgrains.membership.flapping import FlappingMembers
from dbgrains.membership.gossiper import Gossiper
from dbgrains.membership.heartbeat import GossipKeys, MemberState
from dbgrains.membership.join_check import JoinCheck
from dbgrains.membership.member_list import MemberList, TopologyChanged
from dbgrains.messaging.dispatcher import Dispatcher
from dbgrains.messaging.grain_client import GrainMessaging
from dbgrains.messaging.location_cache import PidCache
from dbgrains.messaging.placement import MemberChooser, kind_labels
from dbgrains.messaging.relay import MemberRequests, close_relay, open_relay, relay_name
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import NO_VIEW, Member, Topology, View, by_age
from dbgrains.rebalancing.always_running import AlwaysRunning
from dbgrains.rebalancing.balancer import Balancer
from dbgrains.remote.events import EndpointConnected, EndpointRefused, EndpointTerminated
from dbgrains.remote.handshake import CLIENT_PREFIX, HandshakeRefusedError, Hello, Lane, RefusalCode, joined_again
from dbgrains.remote.transport import addresses
from dbgrains.util.clock import SystemClock
from dbgrains.util.failure_text import failure_fields
from dbgrains.versioning.contract_check import ContractCheck
from dbgrains.versioning.version_moves import VersionMoves

if TYPE_CHECKING:
    import random
    from collections.abc import Awaitable

    from dbgrains.actor.event_stream import Subscription
    from dbgrains.cluster.cluster import CoreCluster
    from dbgrains.cluster.extensions import NodePlugin
    from dbgrains.errors import DbgrainsError
    from dbgrains.interfaces.plugins import Activation, Answer, ClusterProvider, IdentityLookup
    from dbgrains.membership.blocks import BlockEntry
    from dbgrains.membership.gossip_state import Update
    from dbgrains.util.clock import Clock

OTHERS_LEAVE_WITHIN_S: Final = 1.0
"""Time in which a leaving member hears of others that were told to leave together with it."""

JOIN_CHECK_S: Final = 1.0
"""Longest time that a start waits for the first member to accept or refuse this process. Usually one round trip; all of
it when the listed members are dead."""

REACHED_BY_MAX: Final = 15
"""Number of members that are asked whether they reach this one; they stand for all."""

REACHED_WITHIN_S: Final = 10.0
"""Time that a joining process gives the others to connect to it. Firewalls and name servers may learn of it late."""

MIN_STEP_S: Final = 0.25
"""Shortest time for each step of stopping, also when the whole budget is used up."""

AFTER_DRAIN_SHARE: Final = 0.05

MOVING_ANSWERS_MAX_S: Final = 3.0
"""Time for the answers that a grain owes when its lookup moves it from a leaving member: it is dropped after 5 s."""

AFTER_DRAIN_MAX_S: Final = 0.5
"""Last part of the budget, in which no activation ends any more: the lease does, so that other members can have at once
what is left."""

log = get_logger(__name__)


class Node:
    """One incarnation of this process in the cluster."""

    def __init__(self, cluster: CoreCluster, blocked: frozenset[str]) -> None:
        name, system, config, kinds = cluster.name, cluster.system, cluster.config, cluster.kinds
        is_client, lookup, provider, remote = cluster.is_client, cluster.lookup, cluster.provider, cluster.remote
        gossip, requests, contracts = cluster.gossip, cluster, cluster._contracts.by_kind.values
        lifecycle, self._hooks = cluster._lifecycle, cluster._hooks
        on_lost, on_drained, on_incompatible = lifecycle.lost, lifecycle.drained, lifecycle.incompatible
        self.lost_reason: str | None = None
        self.plugins: list[NodePlugin] = []
        self.cluster_name = name
        self.system = system
        self.config = config
        self.is_client = is_client
        self.member = Member(id=new_member_id(config.node_name, system.draw_ulid()), address="")
        self.remote = remote
        self.members = MemberList(system.clock.now, self._topology_changed, self._unreachable)
        self.cache = PidCache(config.pid_cache_max, config.pid_cache_ttl_s, system.now)
        outbound = GrainMessaging(system, config, requests, cluster._grain_client)
        self.activator = Activator(system, config, () if is_client else kinds.values(), lookup, outbound)
        self._version_moves = VersionMoves(self)
        self.gossip = gossip
        self.heartbeat = Heartbeat(lambda: self.member, self.activator.kinds.values(), system.coarse)
        self.gossiper = Gossiper(
            name, self.member.id, system, config, remote, self, is_client=is_client, heartbeat=self.heartbeat
        )
        self._earlier = blocked
        self._watchdog = Watchdog(
            config.failure_detection.stalled_after_s, self._loop_stalled, cluster=name, member=self.member.id
        )
        self.kinds = {} if is_client else kinds
        self.contract_check = ContractCheck(self, contracts)
        self.balancer = Balancer(self, lookup, requests, lambda id: any(pins(id) for pins in self._hooks.pinned))
        self.always_running = AlwaysRunning(self, requests)
        self._hosting_hints = requests.hosting_hints
        self._lookup = lookup
        self._provider = provider
        self._ordered = provider if isinstance(provider, OrderedProvider) else None
        """The provider, if it numbers its lists."""
        self._on_lost = on_lost
        self._on_drained = on_drained
        self._on_incompatible = on_incompatible
        self._join_check = JoinCheck()
        self._answered = asyncio.Event()
        """Set when a peer has accepted or refused this process."""
        self._earlier_members: frozenset[str] = frozenset()
        """Members that were there when this process joined."""
        self._has_joined = False
        self._expecting: asyncio.TimerHandle | None = None
        self._unreached_at: float | None = None
        """Time since when members answer that they can't connect to this one, which wants to join."""
        self._is_reached: dict[str, bool] = {}
        """Member id → its last answer whether it can connect to this one. It stands while that member is silent."""
        self.flapping = FlappingMembers()
        machine = self.gossiper.machine
        self._member_chooser = MemberChooser(
            kinds.values(), self.members, machine.loads, lambda: self.flapping.ids(system.clock.now()),
            lambda: machine.reliefs,
        )  # fmt: skip
        self._member_requests = MemberRequests(self.member.id, self._ask, system.clock.now, system.random)
        self._view = NO_VIEW
        self._view_callbacks: list[Callable[[View], None]] = []
        self._block_callbacks: list[Callable[[str], None]] = []
        self._registration: Gate | None = None
        self._lapsed_registration: LapsedRegistration | None = None
        self._hard_fence: HardFence | None = None
        self._services: list[str] = []
        self._link_ends: dict[str, asyncio.TimerHandle] = {}
        """Timers that end the links to members that have left."""
        self._leaving = False
        self._lost = False
        # Set by `start`, and used by `stop`.
        self.dispatcher: Dispatcher | None = None
        self._graceful = True
        self._stop_by = 0.0
        self._subscriptions: list[Subscription[Any]] = []
        self._undo: list[tuple[str, Callable[[], Awaitable[None]]]] = []

    # --- start and stop --------------------------------------------------------------------------------------

    async def start(self) -> Dispatcher:
        """Join the cluster. When a step fails, the steps before it are undone and its error is raised."""
        try:
            await self._start_remote()
            self._undo.append(("lookup", self._stop_lookup))
            await self._start_part(self._lookup, "lookup")
            self._begin_hard_fence()
            for open_store in self._hooks.on_open:
                await open_store()
            dispatcher = self.dispatcher = Dispatcher(
                self.system,
                self.member,
                self.config,
                lookup=self._lookup,
                members=self.members,
                cache=self.cache,
                activator=self.activator,
                remote=self.remote,
                hosting_hints=self._hosting_hints,
            )
            self._undo.append(("requests", self._stop_dispatcher))
            self._undo.append(("grain names", self._stop_serving_grain_names))
            serve_grain_names(self.system.registry, self.activator)
            if self.remote is not None:
                open_relay(self.system.registry, self._present_member, self.remote)
            self._undo.append(("last messages", self._on_drained))
            self._undo.append(("activations", self._drain))
            self.activator.start()
            self._version_moves.start(dispatcher, self.contract_check)
            if self._provider is not None:
                if not self.is_client:  # new members and this one must find each other until its grains have ended
                    self._undo.insert(-1, ("provider", self._stop_provider))
                else:
                    self._undo.append(("provider", self._stop_provider))
                if self._withdraws:
                    self._undo.append(("withdrawal", self._withdraw))
                await self._start_part(self._provider, "provider", "withdrawal")
            self._note_earlier_members()
            if not self.is_client:
                await self._await_reached_by_one()
                self.heartbeat.state = MemberState.ACTIVE
                self.gossiper.beat()
                self.gossiper.register(self.member)
            await self._await_join_check()
            await self._await_reached()
            self._has_joined = True
            self._say_joined()
        except BaseException:
            await self.stop(graceful=True)
            raise
        if self._lost:
            await self.stop(graceful=False)
            if self._unreached_at is not None:  # members that list it block it before its own wait is over
                raise self._unreached_error()
            raise ClusterNotRunningError(f"{self.member.id} was blocked while it joined {self.cluster_name!r}")
        self.activator.run_until_closed(self.always_running.run(), "dbgrains always running")
        if not self.uses_views:
            self.activator.run_until_closed(self.balancer.run(), "dbgrains balancer")
        for plugin in self.plugins:
            plugin.joined()
        log.info("joined", **self._log_fields(), address=self.member.address, kinds=sorted(self.kinds))
        return dispatcher

    async def stop(self, *, graceful: bool) -> None:
        """Leave: undo the steps of `start` in reverse order, within the configured budget.

        Errors of plug-ins are logged and not raised.
        """
        self._leaving = True
        self._graceful = graceful and not self._lost
        if self._graceful:
            self._undo.append(("announcement", self._announce_leaving))
        self._stop_by = self.system.clock.now() + self.config.shutdown_timeout_s
        if not self._graceful:
            await drop(self.activator, self.activator.closed or "the member stops without leaving")
        while self._undo:
            what, undo = self._undo.pop()
            left_s = max(MIN_STEP_S, self._stop_by - self.system.clock.now())
            try:
                async with asyncio.timeout(left_s):
                    await undo()
            except TimeoutError:
                log.warning("stopping took too long", what=what, budget_s=round(left_s, 3), **self._log_fields())
            except Exception as error:  # noqa: BLE001  the remaining steps must still run
                log.error("stopping failed", what=what, **self._log_fields(), **failure_fields(error))

    async def _start_remote(self) -> None:
        """Open the port, then make the member with the address, and start the gossip."""
        system = self.system
        system.id = self.member.id
        remote = self.remote
        if remote is not None:
            remote.serializers.register(Activate, "dbgrains.Touch")  # its name in 0.1.0
            stream = system.event_stream
            self._undo.append(("links", self._stop_listening))
            self._subscriptions += [
                stream.subscribe(EndpointConnected, self._endpoint_connected),
                stream.subscribe(EndpointRefused, self._endpoint_refused),
                stream.subscribe(EndpointTerminated, self._endpoint_terminated),
            ]
            hello = Hello(
                cluster=self.cluster_name,
                member_id=self.member.id,
                address=CLIENT_PREFIX + self.member.id if self.is_client else "",
                settings=self._lookup.settings and f"{self._lookup.settings}; {self.config.lease.describe()}",
                blocked=dict.fromkeys(self._earlier, joined_again(self.member.id)),
                traces=system.propagation is not None and system.propagation.traces,
                joining=True,
            )
            if remote.hello.member_id:
                await remote.rejoin(hello)
            else:
                await remote.start(hello)
        labels = {**kind_labels(self.kinds.values()), **self.config.labels, **feature_labels()}
        self.member = Member(id=self.member.id, address=system.address, kinds=frozenset(self.kinds), labels=labels)
        self._check_heartbeat()
        self._undo.append(("gossip", self._stop_gossip))
        self.heartbeat.start()
        if isinstance(self.system.clock, SystemClock):  # a loop in virtual time does not stall
            self._watchdog.start()
        self.gossiper.start()
        self.gossip.attach(self.gossiper)
        self.contract_check.start()
        if not self.is_client:
            for member_id in sorted(self._earlier):
                self.gossiper.block(member_id, joined_again(self.member.id))

    def _begin_hard_fence(self) -> None:
        """Guard the registration, if it is what lets grains act. Other lookups guard their own leases."""
        if self.config.hard_fence == "kill" and self.uses_views and not self.is_client:
            fence = HardFence(self.system.clock.boottime, self.config.lease, log.bind(**self._log_fields()))
            fence.begin()
            self._hard_fence = fence

    def _check_heartbeat(self) -> None:
        size, limit = size_of(self.heartbeat()), self.config.gossip.message_bytes_max
        if size > limit:
            raise ConfigError(
                f"{self.member.id} cannot join {self.cluster_name!r}: its heartbeat has some {size} bytes, at most "
                f"{limit} travel (GossipConfig.message_bytes_max). It names {len(self.kinds)} kinds and "
                f"{len(self.member.labels)} labels; shorten what is long among them."
            )

    async def _announce_leaving(self) -> None:
        """Announce that this member leaves, so that no more activations are placed here. Late requests are sent on."""
        if self.is_client or not self.gossiper.is_running:
            return
        self.heartbeat.state = MemberState.LEAVING
        self.gossiper.announce()
        self.gossiper.register(None)

    async def _stop_gossip(self) -> None:
        try:
            if self._graceful and not self.is_client:
                self.heartbeat.state = MemberState.LEFT
                self.gossiper.announce()
        finally:
            self.gossip.attach(None)
            await self.contract_check.stop()
            self._watchdog.stop()
            self.heartbeat.stop()
            await self.gossiper.stop()

    def _note_earlier_members(self) -> None:
        self._earlier_members = frozenset(m.id for m in self.members.topology.members if m.id != self.member.id)
        if self.remote is not None:
            self.remote.found(self._earlier_members)
            self.remote.part = self._part

    async def _await_join_check(self) -> None:
        """Wait for a short time whether the members accept this process. Raises HandshakeError if it does not fit."""
        check, earlier = self._join_check, self._earlier_members
        with suppress(TimeoutError):
            async with asyncio.timeout(JOIN_CHECK_S if earlier else 0.0):
                while check.must_wait(earlier):
                    self._answered.clear()
                    await self._answered.wait()
        self._check_fits(check.reason_against_joining(earlier, waits=False))

    def _say_joined(self) -> None:
        """Say so in handshakes, and whether this process may still have to give way to members that find it."""
        if self.remote is not None and self._has_joined:
            self.remote.joined(expects_members=self._expecting is not None)

    def _check_fits(self, reason_against: str | None) -> None:
        if reason_against is not None:
            raise HandshakeError(f"this process cannot join cluster {self.cluster_name!r}: {reason_against}")

    async def _await_reached_by_one(self) -> None:
        """Before this process says that it is active, and gets a share, wait until one member can connect to it."""
        if self.uses_views and not self.orders_views:
            while not self._lost and not await self.is_reached_by(self.topology.members):
                await asyncio.sleep(self.config.lease.renew_interval_s)

    async def _await_reached(self) -> None:
        """Wait until other members can connect to this one. Providers whose lists are views have done so before."""
        if self.is_client or not self._join_check.is_accepted or (self.uses_views and self.orders_views):
            return
        while not self._lost and not await self.is_reached_by(self.topology.members):
            await asyncio.sleep(self.config.lease.renew_interval_s)

    async def _stop_listening(self) -> None:
        for subscription in self._subscriptions:
            subscription.unsubscribe()
        for handle in self._link_ends.values():
            handle.cancel()
        if self._expecting is not None:
            self._expecting.cancel()

    async def _start_part(self, part: IdentityLookup | ClusterProvider, *undone_by: str) -> None:
        """Start the lookup or the provider. One that serves another cluster must not be stopped by this one."""
        try:
            await part.start(self)
        except AlreadyStartedError:
            self._undo = [step for step in self._undo if step[0] not in undone_by]
            raise

    async def _stop_lookup(self) -> None:
        try:
            await self._lookup.stop()
        finally:
            if self._hard_fence is not None:
                self._hard_fence.ended()
            if self._lapsed_registration is not None:
                self._lapsed_registration.end()
            self._view_callbacks.clear()
            self._block_callbacks.clear()
            for name in self._services:
                self.system.registry.remove(name)

    async def _stop_dispatcher(self) -> None:
        if self.dispatcher is not None:
            await self.dispatcher.close(
                ClusterNotRunningError(f"member {self.member.id} has left {self.cluster_name!r}")
            )

    async def _stop_serving_grain_names(self) -> None:
        stop_serving_grain_names(self.system.registry)
        close_relay(self.system.registry)

    async def _drain(self) -> None:
        # A lookup that decides by views names the next host itself when it is asked again.
        successor = None if self.uses_views or not self._graceful else self._choose_successor
        left_s = self._stop_by - self.system.clock.now()
        until = self._stop_by - min(AFTER_DRAIN_MAX_S, AFTER_DRAIN_SHARE * left_s)
        if self._graceful:
            self.activator.may_be_last = partial(self._may_be_last, self.system.clock.now() + OTHERS_LEAVE_WITHIN_S)
        await drain(self.activator, "it leaves the cluster", until, successor)
        has_others = self._graceful and any(member.id != self.member.id for member in self.members.members)
        await self.activator.one_way_calls.close(until - self.system.clock.now() if has_others else 0.0)

    def _may_be_last(self, known_at: float, kind: str) -> bool:
        """True if no other member is known to stay that hosts `kind`. Before `known_at` any may be leaving too."""
        others = (member.id for member in self.topology.hosting(kind) if member.id != self.member.id)
        return self.system.clock.now() < known_at or all(map(self.gossiper.has_announced_leaving, others))

    def _choose_successor(self, kind: str, identity: str) -> Member | None:
        chosen = self.choose_member(kind, identity)
        return None if chosen is None or chosen.id == self.member.id else chosen

    @property
    def _withdraws(self) -> bool:
        """True if leaving takes two views: one in which this member hosts nothing, and then one without it."""
        return self.uses_views and not self.is_client and self._ordered is not None

    async def _withdraw(self) -> None:
        is_last = all(member.id == self.member.id for member in self._view.topology.members)
        if self._graceful and not is_last and self._ordered is not None:
            self.member = replace(self.member, kinds=frozenset())
            await self._ordered.withdraw()

    async def _stop_provider(self) -> None:
        assert self._provider is not None
        if self._withdraws:  # without this registration others start the grains, also those that `_drain` left behind
            fence(self.activator, self.activator.closed or "it leaves the cluster")
        await self._provider.stop(graceful=self._graceful)

    # --- ClusterServices ----------------------------------------------------------------------------------

    @property
    def clock(self) -> Clock:
        return self.system.clock

    @property
    def random(self) -> random.Random:
        return self.system.random

    @property
    def topology(self) -> Topology:
        return self.members.topology

    @property
    def view(self) -> View:
        return self._view

    @property
    def orders_views(self) -> bool:
        return self._provider is None or self._ordered is not None

    @property
    def uses_views(self) -> bool:
        return bool(self._view_callbacks)

    @property
    def registration(self) -> Gate | None:
        return self._registration

    def members_seen(self, members: Sequence[Member], view: int = 0) -> None:
        if self._ordered is None:
            view = 0
        if 0 < view < self._view.number:
            return
        if view > self._view.number:
            self._install(View(view, Topology(members)))
        self.gossiper.listed(members)

    def registered_until(self, boottime: float) -> None:
        if self._registration is None:
            self._registration = Gate(self.system.clock.boottime)
        self._registration.extend(boottime)
        if self._lapsed_registration is None and self._provider is not None and not self._leaving:
            self._lapsed_registration = LapsedRegistration(self, self._provider, self._registration)
        if self._hard_fence is not None and not self._lost:
            self._hard_fence.renewed(0, boottime)

    def on_view(self, installed: Callable[[View], None]) -> None:
        self._view_callbacks.append(installed)

    def on_block(self, blocked: Callable[[str], None]) -> None:
        self._block_callbacks.append(blocked)

    @property
    def blocked(self) -> frozenset[str]:
        return self.gossiper.machine.block_list.ids

    async def is_reached_by(self, members: Sequence[Member]) -> bool:
        # Where lists have no order, a member that reaches this one lists it at once, and grains move here.
        majority = bool(self._earlier) and self.uses_views and self.orders_views
        others = [member for member in members if member.id != self.member.id and member.id not in self._earlier]
        if not others:
            return True
        # Processes that join together may be behind the same firewall. So they count only if no other member answers.
        joins = self._join_check.joins_too
        asked = self.random.sample(others, len(others))
        asked = (asked if majority else sorted(asked, key=lambda member: joins(member.id)))[:REACHED_BY_MAX]

        def is_enough(answers: Mapping[str, bool]) -> bool:
            if majority:
                return 2 * sum(answers.values()) >= len(asked)  # the majority, with this one
            judges = [member.id for member in asked if not joins(member.id)] or answers
            return any(map(answers.get, judges))

        answers = await self.gossiper.ask_who_reaches(self.member, asked, is_enough)
        if not self._has_joined:  # once it is listed, it owns identities, and grains move to it
            self._check_fits(self._join_check.reason_against_joining([member.id for member in asked], waits=True))
        if majority:
            return is_enough(answers)
        self._is_reached |= answers
        answers = {member.id: self._is_reached[member.id] for member in asked if member.id in self._is_reached}
        verdicts = [reaches for id, reaches in answers.items() if not joins(id)] or list(answers.values())
        if any(verdicts) or not verdicts:
            return True
        now = self.clock.now()
        if self._unreached_at is None:
            self._unreached_at = now
        if now - self._unreached_at >= REACHED_WITHIN_S:
            raise self._unreached_error()
        return False

    def _unreached_error(self) -> UnreachableError:
        return UnreachableError(
            f"{self.member.id} cannot join cluster {self.cluster_name!r}: it reaches other members, and none of "
            f"them can connect to its address {self.member.address}. Open that port for them, or set the address "
            "that they see: RemoteConfig(advertised_host=..., advertised_port=...)"
        )

    def expect_members(self, within_s: float) -> None:
        if not self._earlier:  # a process that joins again brings no new settings
            self._join_check.expect_members()
            self._expecting = self.system.loop.call_later(within_s, self._stop_expecting)

    def _stop_expecting(self) -> None:
        others = {member.address for member in self.topology.members if member.id != self.member.id}
        if (reason := self._join_check.stop_expecting(others)) is not None and not self._leaving and not self._lost:
            self._on_incompatible(reason)
        else:
            self._expecting = None
            self._say_joined()

    def refresh_view(self) -> None:
        if self._ordered is not None and not self._lost:
            self._ordered.refresh()

    def serve(self, name: str, answer: Answer) -> None:
        self.system.registry.add(name, Service(name, answer))
        self._services.append(name)

    async def ask(self, member: Member, name: str, message: object, timeout_s: float) -> Any:
        if member.id:
            return await self._member_requests.ask(member, name, message, timeout_s, self.topology.members)
        refusals: list[EndpointRefused] = []
        at_address = self.system.event_stream.subscribe(
            EndpointRefused, refusals.append, where=lambda refusal: refusal.address == member.address
        )
        try:
            return await self._ask(member, None, name, message, timeout_s)
        except UnreachableError as error:
            if refusals:
                raise HandshakeRefusedError(refusals[0].reason, refusals[0].code, refusals[0].peer) from error
            raise
        finally:
            at_address.unsubscribe()
            if self.remote is not None:
                # From now on it is asked by its id. A member of an earlier version ends a client's other stream.
                self.remote.close_unused(member.address)

    async def _ask(self, member: Member, relay: Member | None, name: str, message: object, timeout_s: float) -> Any:
        """Send one attempt of a question, directly or through a relay."""
        if self.remote is None:
            raise UnreachableError(f"{name} of {member.id} was not asked: this cluster opens no connections")
        answer = Future(self.system, target=f"{name} of {member.id}", asked=type(message), timeout=timeout_s)
        peer, target = (member, name) if relay is None else (relay, relay_name(member.id, name))
        self.remote.post_request(peer.address, peer.id, target, message, answer, answer.deadline, lane=Lane.SYSTEM)
        return await answer

    def say(self, key: str, value: object) -> None:
        self.gossiper.publish(key, value)

    def said(self, key: str) -> Sequence[object]:
        return [owned.entries[key].value for owned in self.gossiper.machine.state.values() if key in owned.entries]

    def choose_member(self, kind: str, identity: str, avoid: frozenset[str] = frozenset()) -> Member | None:
        chosen = self._member_chooser.choose(kind, identity, self.member, avoid, elsewhere=self._leaving)
        if chosen is None and self._leaving and kind in self.kinds:
            return self.member  # the last member: its grains may need each other when they end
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
            now = self.system.clock.now()
            answers_until = now + min(MOVING_ANSWERS_MAX_S, (self._stop_by - now) / 3) if self._leaving else None
            self.activator.passivate(activation, answers_until)

    def drop(self, activation: Activation, reason: str) -> None:
        self.activator.drop(activation, reason)

    def refuse_requests(self, gate: Gate, refusal: Callable[[], DbgrainsError]) -> None:
        gate.refuse_requests(refusal)
        for cell in self.system.workers.waiting_cells():  # the gate knows only cells without a running turn
            if isinstance(cell, Cell) and cell.gate is gate:
                cell.refuse_requests()

    def notify(self, what: str, text: str) -> None:
        self.system.event_stream.publish(MemberNotice(what, text))

    def lost(self, reason: str) -> None:
        if self._leaving and not self._lost and self.uses_views and not self.orders_views:
            # Others don't wait for a blocked member, and no registration guards its grains.
            fence(self.activator, reason)
            for cell in self.activator.cells():
                self.activator.drop(cell, reason)
        if self._lost or self._leaving:
            return
        self._lost = True
        self.lost_reason = reason
        self.gossiper.machine.retire()
        if self.dispatcher is not None:  # first, so that calls refused by the activations go to the next incarnation
            self.dispatcher.lose(ClusterNotRunningError(f"{self.member.id} is no member any more: {reason}"))
        log.error("lost", reason=reason, activations=fence(self.activator, reason), **self._log_fields())
        self.notify("lost its membership", reason)
        if self._hard_fence is not None:
            self._hard_fence.ended()
        self._on_lost(reason)

    # --- reports of the gossiper --------------------------------------------------------------------------

    def view_changed(self, topology: Topology) -> None:
        self.members.update(topology, self.gossiper.machine.block_list.ids)
        self.gossip.view_changed()

    def learned(self, update: Update) -> None:
        self.gossip.learned(update)
        if update.key == GossipKeys.CONTRACTS:
            self.contract_check.look()

    def suspicion_changed(self, member_id: str, *, suspected: bool) -> None:
        log.info("member suspected" if suspected else "member heard of again", **self._log_fields(), peer=member_id)
        if suspected:
            self.members.suspect(member_id, math.inf)
            self.activator.member_lost()
        else:
            self.members.trust(member_id)

    def block_changed(self, member_id: str, entry: BlockEntry) -> None:
        if self.remote is not None and member_id != self.member.id:
            if entry.blocked:
                self.remote.block_list.block(member_id, entry.reason, entry.by)
            else:
                self.remote.block_list.clear(member_id)
        stream = self.system.event_stream
        if entry.blocked:
            self.cache.forget_member(member_id)
            stream.publish(MemberBlocked(member_id, entry.reason, entry.by, entry.since))
            if member_id != self.member.id:
                for blocked in list(self._block_callbacks):
                    blocked(member_id)
        else:
            stream.publish(MemberCleared(member_id, entry.by))

    def blocks_forgotten(self, member_ids: Iterable[str]) -> None:
        if self.remote is not None:
            for member_id in member_ids:
                self.remote.block_list.clear(member_id)

    def blocked_by_others(self, reason: str) -> None:
        self.lost(reason)

    def _loop_stalled(self, event: LoopStalled) -> None:
        self.heartbeat.stalled = f"{event.for_s:.1f} s in {event.kind}/{event.identity}" if event.kind else (
            f"{event.for_s:.1f} s"
        )  # fmt: skip
        self.system.event_stream.publish(event)
        if not self.is_client:
            self.gossiper.beat()

    # --- changes of other members -------------------------------------------------------------------------

    def _install(self, view: View) -> None:
        """Give a new view to the lookup, before requests are placed by it."""
        self._view = view
        for installed in list(self._view_callbacks):
            installed(view)

    def _topology_changed(self, change: TopologyChanged) -> None:
        self.activator.members_changed()
        now = self.system.clock.now()
        if not all(self.flapping.includes(member, now) for member in (*change.joined, *change.left)):
            self.balancer.members_changed(has_left=bool(change.left))
        if self._ordered is None:
            self._install(View(1 if self._provider is None else 0, change.topology))
        for member in change.left:
            is_announced = self.gossiper.has_announced_leaving(member.id)
            if not is_announced:
                self.activator.member_lost()
                self.flapping.lost(member, now)
            if self.dispatcher is not None:
                self.dispatcher.member_leaves(member, is_announced=is_announced)
            self.cache.forget_member(member.id)
            if self.remote is not None:
                # Later, because a member leaves the list first, and then finishes the requests that it has.
                self._link_ends[member.id] = self.system.loop.call_later(
                    self.config.shutdown_timeout_s, self._end_links, member.id
                )
        if self.remote is not None:
            for member in change.joined:
                if member.id != self.member.id:
                    self._keep_links(member.id)
                    self.remote.connect(member.address, member.id)
        for member in change.joined:
            if pause_s := self.flapping.joined(member, now):
                self._tell_of_flapping(member, pause_s)
        self._check_reachable(change.joined)
        self.system.event_stream.publish(change)
        self.contract_check.look()
        log.info(
            "topology changed",
            **self._log_fields(),
            members=len(change.topology),
            joined=[m.id for m in change.joined],
            left=[m.id for m in change.left],
        )

    def _tell_of_flapping(self, member: Member, pause_s: float) -> None:
        """Warn of a member that is lost again and again. On the dashboard the oldest member tells it for all."""
        log.warning(
            "member is lost again and again", **self._log_fields(), peer=member.id, address=member.address,
            no_grains_for_s=pause_s, help="look into its log: grains that start there are lost with it",
        )  # fmt: skip
        if self.member.id == min((other.id for other in self.topology.members), key=by_age, default=""):
            self.notify("a member flaps", f"{member.id} gets no grains for {pause_s:g} s, as it was lost several times")

    def _unreachable(self) -> frozenset[str]:
        """Members that do not answer questions of this one, or whose streams cannot be opened."""
        found = self.gossiper.machine.unreachable
        remote = self.remote
        if remote is None:
            return found
        members = self.members.topology.members
        return found.union(member.id for member in members if remote.is_down(member.address, member.id))

    def _check_reachable(self, joined: Iterable[Member]) -> None:
        """Warn if this member has a loopback address and another one has not.

        Other machines cannot connect to a loopback address, and would soon take this member for dead.
        """
        if not addresses.is_loopback(self.member.address.rpartition(":")[0]):
            return
        for member in joined:
            if member.address and not addresses.is_loopback(member.address.rpartition(":")[0]):
                log.warning(
                    "others may not reach this member", **self._log_fields(), address=self.member.address,
                    peer=member.address,
                    help="only this machine can connect to that address; set RemoteConfig.host or advertised_host",
                )  # fmt: skip
                return

    def _keep_links(self, member_id: str) -> None:
        """Keep the links to a member that is back under its old id after it had left the list."""
        if (link_end := self._link_ends.pop(member_id, None)) is not None:
            link_end.cancel()

    def _end_links(self, member_id: str) -> None:
        self._link_ends.pop(member_id, None)
        if self.remote is None or member_id in self.members.topology:
            return
        if self._present_member(member_id) is None:
            self.remote.forget_member(member_id, "it has left the cluster")
        else:  # it may have more time to leave than this member has
            again_s = self.config.gossip.heartbeat_interval_s
            self._link_ends[member_id] = self.system.loop.call_later(again_s, self._end_links, member_id)

    def _present_member(self, member_id: str) -> Member | None:
        """A member of the list, or one that is leaving and may still run grains."""
        return self.topology.get(member_id) or self.gossiper.machine.leaving_member(member_id, self.clock.now())

    def _endpoint_connected(self, event: EndpointConnected) -> None:
        self.members.trust(event.member_id)
        if not event.address.startswith(CLIENT_PREFIX) and event.member_id != self.member.id:
            self._join_check.accepted(event.member_id, joining=event.joining)
            self._answered.set()

    def _endpoint_refused(self, event: EndpointRefused) -> None:
        if event.code is RefusalCode.SETTINGS and event.peer is not None and event.peer.is_member:
            self._join_check.met_misfit(event.peer.address, event.peer.member_id, event.reason, self.clock.now())
        if event.peer is None or event.about != self.member.id:
            return  # the other process is at fault
        if event.code is RefusalCode.BLOCKED and not event.peer.is_client:
            if event.peer.member_id not in self.blocked:
                self.lost(event.reason)
            elif self._part() and self.gossiper.machine.gives_way_to(event.peer.part):
                self.lost(f"it and {event.peer.member_id} have blocked each other, and the part of that one stays")
        if not event.code.is_misfit:
            return
        self._join_check.refused(event.peer.member_id, event.reason)
        self._answered.set()
        if self._has_joined and not self._leaving and not self._lost:
            members = {member.id for member in self.members.topology.members} - {self.member.id}
            if (reason := self._join_check.reason_to_stop(self._earlier_members, members)) is not None:
                self._on_incompatible(reason)

    def _part(self) -> frozenset[str]:
        """This member's part of a split cluster. Empty where a database or the provider decides which part stays."""
        return self.gossiper.machine.part if self.uses_views and not self.orders_views else frozenset()

    def _endpoint_terminated(self, event: EndpointTerminated) -> None:
        self.cache.forget_member(event.member_id)
        self.members.suspect(event.member_id)

    def _log_fields(self) -> dict[str, str]:
        return {"cluster": self.cluster_name, "member": self.member.id}

    def __repr__(self) -> str:
        return f"Node({self.member.id} of {self.cluster_name!r})"


def new_member_id(node_name: str | None, ulid: str) -> str:
    """Return a new id, `<node name>.<ULID>`. No other incarnation ever has the same."""
    name = node_name or re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname().partition(".")[0])[:63] or "node"
    return f"{name}.{ulid}"
