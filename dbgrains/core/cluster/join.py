"""JoinProcedure: the steps by which an incarnation becomes a member.

1. Open the port, which determines the member's address, and start gossip.
2. Start the lookup, and open the stores that grains need.
3. Accept calls and activations.
4. Register with the provider, which makes the member known to the others.
5. Wait until they accept its settings (`compatibility`) and can connect to it (`reachability`).
"""

from collections.abc import Sequence
from typing import Any

from dbgrains.core.activation.delivery import Activate
from dbgrains.core.activation.grain_names import serve_grain_names
from dbgrains.core.cluster.garbage_collection.manager import GcManager
from dbgrains.core.cluster.leave import DRAIN_STEP
from dbgrains.core.cluster.phase import JoinPolicy
from dbgrains.core.cluster.watchdog import LoopStalled, Watchdog, describe_stall
from dbgrains.core.membership.codec import size_of
from dbgrains.core.membership.heartbeat import MemberState
from dbgrains.core.membership.releases import RELEASE_LABELS
from dbgrains.core.messaging.dispatcher import Dispatcher
from dbgrains.core.messaging.placement import kind_labels
from dbgrains.core.messaging.relay import open_relay
from dbgrains.errors import AlreadyStartedError, ClusterNotRunningError, ConfigError
from dbgrains.model.topology import Member
from dbgrains.remote.events import EndpointConnected, EndpointRejected, EndpointTerminated
from dbgrains.remote.handshake import CLIENT_PREFIX, Hello, joined_again
from dbgrains.remote.verified_peers import RenewalSource
from dbgrains.util.clock import SystemClock
lazy from dbgrains.actor.event_stream import Subscription
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.interfaces.plugins import ClusterProvider, IdentityLookup
lazy from dbgrains.remote.remote import Remote


class JoinProcedure:
    """Starts the components of one node, from the inside out, so that no peer reaches one that is not ready. The step
    that stops a component is pushed on `node.leaving` before it starts, so a failed join is cleaned up like a shutdown.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    async def run(self) -> Dispatcher:
        """Join the cluster. Registering with the provider makes peers send calls, so all else must be ready by then.

        `undo_steps` are dropped from the shutdown if their plugin turns out to serve another cluster.
        """
        node, cluster, leave = self._node, self._node.cluster, self._node.leaving
        node.system.id = node.member.id
        if node.remote is not None:
            await self._start_remote(node.remote)
        self._describe_member()
        self._start_gossip()
        leave.push("lookup", leave.stop_lookup)
        await self._start_plugin(cluster.lookup, undo_steps=["lookup"])
        node.begin_hard_fence()
        for open_store in cluster._internals.hooks.on_open:
            await open_store()
        dispatcher = self._accept_calls()
        if cluster.provider is not None:
            leave.push_provider(cluster.provider)
            await self._start_plugin(cluster.provider, undo_steps=["provider", "withdrawal"])
        node.compatibility.existing_members = node.peer_ids
        if node.remote is not None:
            # Handshakes report who was here first, which decides who yields if settings differ, and which members this
            # one reaches, which decides who rejoins after a partition.
            node.remote.found(node.peer_ids)
            node.remote.part = node.listener.partition_side
        if node.is_client:
            await node.compatibility.wait_until_accepted()
        else:
            await self._become_member()
            for plugin in node.plugins:
                await plugin.introduce()
        return dispatcher

    async def _become_member(self) -> None:
        """Announce this member and have the others check it, in the order that is safe under its policy."""
        node = self._node
        match node.policy:
            case JoinPolicy.DATABASE:  # no grains move to a new member, so the checks can follow
                self._announce_active()
                await self._wait_until_accepted_and_reached()
            case JoinPolicy.ORDERED_VIEWS:  # the provider has checked reachability before it registered the member
                self._announce_active()
                await node.compatibility.wait_until_accepted()
            case JoinPolicy.UNORDERED_VIEWS:  # the announcement moves grains here, so peers must reach us first
                await node.reachability.wait_until_reached()
                self._announce_active()
                await self._wait_until_accepted_and_reached()

    def _announce_active(self) -> None:
        node = self._node
        node.heartbeat.state = MemberState.ACTIVE
        node.gossiper.beat()
        node.gossiper.register(node.member)

    async def _wait_until_accepted_and_reached(self) -> None:
        node = self._node
        await node.compatibility.wait_until_accepted()
        if node.compatibility.handshakes.is_accepted:  # otherwise no peer has responded, so none can be asked
            await node.reachability.wait_until_reached()

    async def _start_remote(self, remote: Remote) -> None:
        """Open the port, or reuse it after a rejoin. Subscribe first, so that no handshake's result is missed."""
        node = self._node
        stream = node.system.event_stream
        me = node.member.id
        remote.serializers.register(Activate, "dbgrains.Touch")  # its name on the wire
        subscriptions: list[Subscription[Any]] = [
            stream.subscribe(EndpointConnected, node.compatibility.endpoint_connected),
            stream.subscribe(EndpointRejected, node.compatibility.endpoint_rejected),
            stream.subscribe(EndpointTerminated, node.listener.endpoint_terminated),
        ]

        async def stop_listening() -> None:
            for subscription in subscriptions:
                subscription.unsubscribe()
            node.listener.stop()
            node.compatibility.stop()

        node.leaving.push("links", stop_listening)
        provider = node.cluster.provider
        if provider is not None and isinstance(provider, RenewalSource):
            # A copy of a database lists the original's members too. Connect only to peers that use our live database.
            remote._parts.verified.require_evidence(provider, me, node.config.lease.renew_interval_s)
        settings = node.cluster.lookup.settings
        propagation = node.system.propagation
        hello = Hello(
            cluster=node.cluster_name,
            member_id=me,
            address=CLIENT_PREFIX + me if node.is_client else "",
            # Peers reject the handshake if these differ from theirs.
            settings=settings and f"{settings}; {node.config.lease.describe()}",
            blocked=dict.fromkeys(node.former_ids, joined_again(me)),
            traces=propagation is not None and propagation.traces,
            joining=True,
        )
        if remote.hello.member_id:  # an earlier incarnation has opened the port
            await remote.rejoin(hello)
        else:
            await remote.start(hello)

    def _describe_member(self) -> None:
        """Complete `node.member`, whose address is known now. Raises ConfigError if it is too large to gossip."""
        node, config, me = self._node, self._node.config, self._node.member.id
        labels = {**kind_labels(node.kinds.values()), **config.labels, **RELEASE_LABELS}
        for advertised in node.cluster._internals.hooks.labels:
            labels.update(advertised())
        node.member = Member(id=me, address=node.system.address, kinds=frozenset(node.kinds), labels=labels)
        size, limit = size_of(node.heartbeat()), config.gossip.message_bytes_max
        if size > limit:
            raise ConfigError(
                f"{me} cannot join {node.cluster_name!r}: its heartbeat has about {size} bytes, and the limit is "
                f"{limit} (GossipConfig.message_bytes_max). It lists {len(node.kinds)} kinds and {len(labels)} labels; "
                "shorten the long ones."
            )

    def _start_gossip(self) -> None:
        node, config, me = self._node, self._node.config, self._node.member.id
        watchdog = Watchdog(config.failure_detection.stalled_after_s, self._loop_stalled, **node.log_fields)
        gc_manager = GcManager(node, node.cluster._internals.lifecycle.freezer)
        node.leaving.push("gossip", lambda: node.leaving.stop_gossip(watchdog, gc_manager))
        node.heartbeat.start()
        if isinstance(node.clock, SystemClock):  # a loop in virtual time does not stall
            watchdog.start()
            if config.manage_gc and not node.is_client:
                gc_manager.start()
                node.gc_manager = gc_manager
                node.heartbeat.on_tick.append(gc_manager.tick)
        node.gossiper.start()
        node.cluster.gossip.attach(node.gossiper)
        if not node.is_client:
            for former_id in sorted(node.former_ids):
                node.gossiper.block(former_id, joined_again(me))

    def _loop_stalled(self, event: LoopStalled) -> None:
        node = self._node
        node.heartbeat.stalled = describe_stall(event)
        node.system.event_stream.publish(event)
        if not node.is_client:
            node.gossiper.beat()

    async def _start_plugin(self, plugin: IdentityLookup | ClusterProvider, *, undo_steps: Sequence[str]) -> None:
        try:
            await plugin.start(self._node)
        except AlreadyStartedError:  # it serves another cluster, so this one must not stop it
            self._node.leaving.discard(*undo_steps)
            raise

    def _accept_calls(self) -> Dispatcher:
        """Start routing and serving calls, and return the dispatcher.

        A shutdown runs the pushed steps in reverse: it deactivates the grains, flushes their last messages, stops
        serving, and only then fails outgoing requests, because stopping grains may still make calls.
        """
        node, cluster, leave = self._node, self._node.cluster, self._node.leaving
        dispatcher = node.dispatcher = Dispatcher(
            node.system, node.member, node.config, lookup=cluster.lookup, members=node.members, cache=node.cache,
            activator=node.activator, remote=node.remote, hosting_hints=cluster._internals.hosting_hints,
        )  # fmt: skip
        left = ClusterNotRunningError(f"member {node.member.id} has left {node.cluster_name!r}")
        leave.push("requests", lambda: dispatcher.close(left))
        leave.push("grain names", leave.stop_serving)
        serve_grain_names(node.system.registry, node.activator)
        if node.remote is not None:
            open_relay(node.system.registry, node.listener.present_member, node.remote)
        leave.push("last messages", cluster._internals.lifecycle.drained)
        leave.push(DRAIN_STEP, leave.drain)
        node.activator.start()
        for plugin in node.plugins:
            plugin.start(dispatcher)
        return dispatcher
