"""TopologyListener: applies changes in the membership to the rest of a node.

The gossiper decides which members are alive, suspected or blocked (`membership/protocol`). This listener passes its
decisions on to the location cache, the dispatcher, the lookup, the connections and the event stream.
"""

import asyncio
import math
from collections.abc import Iterable

from dbgrains.core.membership.block_list import MemberBlocked, MemberCleared
from dbgrains.core.membership.heartbeat import GossipKeys
from dbgrains.logs.logger import get_logger
from dbgrains.model.topology import Member, Topology, View, by_age
from dbgrains.remote.transport import addresses
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.core.membership.blocks import BlockEntry
lazy from dbgrains.core.membership.gossip_state import Update
lazy from dbgrains.core.membership.member_list import TopologyChanged
lazy from dbgrains.remote.events import EndpointTerminated
lazy from dbgrains.remote.handshake import Hello

log = get_logger(__name__)


class TopologyListener:
    """The `GossipListener` of one node, which also receives the changes of its `MemberList`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._disconnects: dict[str, asyncio.TimerHandle] = {}
        """The timers that close the connections to members that have left."""

    def stop(self) -> None:
        for timer in self._disconnects.values():
            timer.cancel()

    # --- GossipListener -----------------------------------------------------------------------------------

    def view_changed(self, topology: Topology) -> None:
        self._node.members.update(topology, self._node.blocked)
        self._node.cluster.gossip.view_changed()

    def learned(self, update: Update) -> None:
        self._node.cluster.gossip.learned(update)
        if update.key == GossipKeys.CONTRACTS:
            self._node.contracts_changed()

    def suspicion_changed(self, member_id: str, *, suspected: bool) -> None:
        node = self._node
        log.info("member suspected" if suspected else "member no longer suspected", **node.log_fields, peer=member_id)
        if suspected:
            node.members.suspect(member_id, math.inf)
            node.activator.member_lost()
        else:
            node.members.trust(member_id)

    def block_changed(self, member_id: str, entry: BlockEntry) -> None:
        node = self._node
        is_peer = member_id != node.member.id
        if not entry.blocked:
            if node.remote is not None and is_peer:
                node.remote.block_list.clear(member_id)
            node.system.event_stream.publish(MemberCleared(member_id, entry.by))
            return
        if node.remote is not None and is_peer:
            node.remote.block_list.block(member_id, entry.reason, entry.by)
        node.cache.forget_member(member_id)
        node.system.event_stream.publish(MemberBlocked(member_id, entry.reason, entry.by, entry.since))
        if is_peer:
            for blocked in list(node.block_callbacks):
                blocked(member_id)

    def blocks_forgotten(self, member_ids: Iterable[str]) -> None:
        if self._node.remote is not None:
            for member_id in member_ids:
                self._node.remote.block_list.clear(member_id)

    def blocked_by_others(self, reason: str) -> None:
        self._node.lost(reason)

    # --- the member list ----------------------------------------------------------------------------------

    def topology_changed(self, change: TopologyChanged) -> None:
        """Apply a change of the member list. Publish the event only after updating the view and the connections."""
        node, now = self._node, self._node.clock.now()
        node.activator.members_changed()
        for plugin in node.plugins:
            plugin.topology_changed(change)
        # A *view* is a member list with a version number. A provider that numbers its lists installs them itself.
        if node.ordered_provider is None:
            is_single_node = node.orders_views  # here, that is only true without any provider
            version = 1 if is_single_node else 0  # a single node's list never changes, and 0 means unordered
            node.install_view(View(version, change.topology))
        for member in change.left:
            self._member_left(member, now)
        for member in change.joined:
            self._member_joined(member, now)
        self._warn_of_loopback(change.joined)
        node.system.event_stream.publish(change)
        node.contracts_changed()
        log.info(
            "topology changed", **node.log_fields, members=len(change.topology),
            joined=[member.id for member in change.joined], left=[member.id for member in change.left],
        )  # fmt: skip

    def _member_left(self, member: Member, now: float) -> None:
        node = self._node
        is_announced = node.gossiper.has_announced_leaving(member.id)
        if not is_announced:
            node.activator.member_lost()
            node.flapping.lost(member, now)
        if node.dispatcher is not None:
            node.dispatcher.leaving_members.add(member, is_announced=is_announced)
        node.cache.forget_member(member.id)
        if node.remote is not None:  # a member leaves the list first, and then finishes its in-flight requests
            self._disconnect_in(node.config.shutdown_timeout_s, member.id)

    def _member_joined(self, member: Member, now: float) -> None:
        node = self._node
        if node.remote is not None and member.id != node.member.id:
            if (timer := self._disconnects.pop(member.id, None)) is not None:  # it is back under its old ID
                timer.cancel()
            node.remote.connect(member.address, member.id)
        if pause_s := node.flapping.joined(member, now):
            log.warning(
                "member is lost again and again", **node.log_fields, peer=member.id, address=member.address,
                no_grains_for_s=pause_s, help="check its log: grains that are activated there fail with it",
            )  # fmt: skip
            oldest_id = min((member.id for member in node.topology.members), key=by_age, default=None)
            if node.member.id == oldest_id:  # every member sees the change, and one notice is enough
                node.notify("a member flaps", f"{member.id} gets no grains for {pause_s:g} s: it failed repeatedly")

    def _warn_of_loopback(self, joined: Iterable[Member]) -> None:
        """Warn if a peer on another machine cannot connect to this member, and would soon declare it dead."""
        me = self._node.member
        if not _is_loopback(me):
            return
        peer = next((member for member in joined if member.address and not _is_loopback(member)), None)
        if peer is not None:
            log.warning(
                "others may not reach this member", **self._node.log_fields, address=me.address, peer=peer.address,
                help="only this machine can connect to that address; set RemoteConfig.host or advertised_host",
            )  # fmt: skip

    def unreachable(self) -> frozenset[str]:
        """The members that do not respond to this one's probes, or to which it cannot connect."""
        node, remote = self._node, self._node.remote
        down = (
            member.id
            for member in node.topology.members
            if remote is not None and remote.is_down(member.address, member.id)
        )
        return node.gossiper.machine.unreachable.union(down)

    def present_member(self, member_id: str) -> Member | None:
        """A listed member, or one that is leaving and may still run grains."""
        node = self._node
        return node.topology.get(member_id) or node.gossiper.machine.leaving_member(member_id, node.clock.now())

    # --- connections --------------------------------------------------------------------------------------

    def _disconnect_in(self, delay_s: float, member_id: str) -> None:
        self._disconnects[member_id] = self._node.system.loop.call_later(delay_s, self._disconnect, member_id)

    def _disconnect(self, member_id: str) -> None:
        node = self._node
        self._disconnects.pop(member_id, None)
        if node.remote is None or member_id in node.topology:
            return
        if self.present_member(member_id) is None:
            node.remote.forget_member(member_id, "it has left the cluster")
        else:  # its shutdown timeout may be longer than this member's
            self._disconnect_in(node.config.gossip.heartbeat_interval_s, member_id)

    def endpoint_terminated(self, event: EndpointTerminated) -> None:
        self._node.cache.forget_member(event.member_id)
        self._node.members.suspect(event.member_id)

    def blocked_by(self, peer: Hello, reason: str) -> None:
        """Handle a handshake that a member rejected because it has blocked this incarnation.

        After a partition each side has blocked the other. If both obeyed, the whole cluster would stop, so a rejection
        by a member that this one has blocked too applies only if that member's side is the one that survives.
        """
        node = self._node
        if peer.member_id not in node.blocked:
            node.lost(reason)
        elif self.partition_side() and node.gossiper.machine.loses_split_to(peer.part):
            node.lost(f"it and {peer.member_id} have blocked each other, and the other side of the partition survives")

    def partition_side(self) -> frozenset[str]:
        """The members on this side of a partition. Empty if a database or the provider decides which side survives."""
        return frozenset() if self._node.policy.has_leases else self._node.gossiper.machine.partition_side


def _is_loopback(member: Member) -> bool:
    return addresses.is_loopback(member.address.rpartition(":")[0])
