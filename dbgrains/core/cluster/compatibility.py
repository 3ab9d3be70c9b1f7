"""Fails a join, or stops a member later, if the other members reject its version or settings.

`membership/join_check` has the rules. This module feeds it the results of handshakes, and acts on its verdicts.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from dbgrains.core.cluster.phase import MEMBER_PHASES, Phase
from dbgrains.core.membership.join_check import JoinCheck
from dbgrains.errors import HandshakeError
from dbgrains.remote.handshake import CLIENT_PREFIX, RejectionCode
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.remote.events import EndpointConnected, EndpointRejected
lazy from dbgrains.remote.handshake import Hello

JOIN_CHECK_S: Final = 1.0
"""The maximum wait for the first member to accept or reject this process. It usually takes one round trip, and the
whole time only if the listed members are dead."""


class CompatibilityCheck:
    """Follows the handshakes of one node. Rejections make `wait_until_accepted` raise while the node joins, and shut
    the cluster object down afterwards. The members that existed before the node have the deciding votes.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.handshakes = JoinCheck()
        self.existing_members: frozenset[str] = frozenset()
        """The peers that were listed when the provider had started."""
        self._handshake_done = asyncio.Event()
        self._discovery_timer: asyncio.TimerHandle | None = None
        """Runs while existing members may still discover this one; see `ClusterServices.expect_members`."""

    def stop(self) -> None:
        if self._discovery_timer is not None:
            self._discovery_timer.cancel()

    async def wait_until_accepted(self) -> None:
        """Wait briefly for the first handshakes. Raises HandshakeError on rejection; silence is no rejection."""
        with suppress(TimeoutError):
            async with asyncio.timeout(JOIN_CHECK_S if self.existing_members else 0.0):
                while self.handshakes.must_wait(self.existing_members):
                    self._handshake_done.clear()
                    await self._handshake_done.wait()
        if (reason := self.handshakes.reason_against_joining(self.existing_members, waits=False)) is not None:
            raise self._error(reason)

    def raise_if_most_reject(self, member_ids: Collection[str]) -> None:
        if (reason := self.handshakes.reason_against_joining(member_ids, waits=True)) is not None:
            raise self._error(reason)

    def _error(self, reason: str) -> HandshakeError:
        return HandshakeError(f"this process cannot join cluster {self._node.cluster_name!r}: {reason}")

    def endpoint_connected(self, event: EndpointConnected) -> None:
        self._node.members.trust(event.member_id)
        if not event.address.startswith(CLIENT_PREFIX) and event.member_id != self._node.member.id:
            self.handshakes.accepted(event.member_id, joining=event.joining)
            self._handshake_done.set()

    def endpoint_rejected(self, event: EndpointRejected) -> None:
        """Handle a failed handshake. `event.about` names the process that is at fault, whichever side connected."""
        node, peer = self._node, event.peer
        if peer is None:
            return
        if event.code is RejectionCode.SETTINGS and peer.is_member:
            # Record this even if the peer is blamed: a seed that started alone yields if such members outnumber it.
            self.handshakes.met_incompatible(peer.address, event.reason)
        if event.about != node.member.id:
            return  # the peer is at fault, and has to act
        if event.code is RejectionCode.BLOCKED and not peer.is_client:  # the peer has declared this process dead
            node.listener.blocked_by(peer, event.reason)
        elif event.code.is_incompatible:
            self._count_rejection(peer, event)

    def _count_rejection(self, peer: Hello, event: EndpointRejected) -> None:
        """Count a peer's vote against this process's version or settings, and stop if the votes are decisive.

        That usually takes a majority. But between members, one rejection of the version is a veto: the rejecting member
        could misread what this one stores.
        """
        node = self._node
        if event.code is RejectionCode.PROTOCOL and peer.is_member and not node.is_client:
            self.handshakes.vetoed(event.reason)
        self.handshakes.rejected(peer.member_id, event.reason)
        self._handshake_done.set()
        if node.phase is Phase.JOINED:  # before that, `wait_until_accepted` decides
            reason = self.handshakes.reason_to_stop(self.existing_members, node.peer_ids)
            if reason is not None:
                node.cluster._internals.lifecycle.incompatible(reason)

    def begin_discovery(self, duration_s: float) -> None:
        """Start the period in which existing members may find a seed that has started alone, and outvote it."""
        self.handshakes.expect_members()
        self._discovery_timer = self._node.system.loop.call_later(duration_s, self._end_discovery)

    def _end_discovery(self) -> None:
        node = self._node
        others = {member.address for member in node.topology.members if member.id != node.member.id}
        reason = self.handshakes.stop_expecting(others)
        if reason is not None and node.phase in MEMBER_PHASES:
            node.cluster._internals.lifecycle.incompatible(reason)
        else:
            self._discovery_timer = None
            self.announce_joined()

    def announce_joined(self) -> None:
        """Report in handshakes that this process has joined, and whether it may still yield to existing members."""
        if self._node.remote is not None and self._node.phase is Phase.JOINED:
            self._node.remote.joined(expects_members=self._discovery_timer is not None)
