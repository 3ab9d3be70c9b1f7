"""Creates the endpoints of each peer on demand, and removes them when the peer is lost or idle.

A peer is identified by (address, member ID). An empty member ID means whichever incarnation is at that address. A peer
that was declared unreachable is not dialled again for a while (`GonePeers`), and a blocked peer is never dialled.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from dbgrains.concurrency.tasks import TaskSet
from dbgrains.errors import ConfigError, DbgrainsError, NotHereError, UnreachableError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.remote.block_list import BlockList
from dbgrains.remote.endpoint import ClientEndpoint, DialingEndpoint, Endpoint
from dbgrains.remote.events import EndpointConnected, EndpointTerminated
from dbgrains.remote.gone_peers import GonePeers
from dbgrains.remote.handshake import CLIENT_PREFIX, Hello, Lane
from dbgrains.remote.parts import RemoteParts
from dbgrains.remote.probes import greet_blocked, successor_of
from dbgrains.remote.transport.addresses import split
lazy from dbgrains.actor.pid import PID
lazy from dbgrains.remote.link import Link
lazy from dbgrains.remote.watch import PeerKey, RemoteWatches

CLIENT_CONNECTS_S: Final = 2.0
"""Time that clients take to discover a new member and connect to it."""

log = get_logger(__name__)


@dataclass(slots=True)
class Peer:
    """One peer's endpoints and connection state. It exists as long as the peer has an endpoint."""

    data: Endpoint | None = None
    system: Endpoint | None = None
    incarnation: str | None = None
    """The member ID from the last handshake. None until the first stream is open."""
    activity: list[int] = field(default_factory=list)
    """The endpoints' message counts at the last idle check."""
    warnings: set[str] = field(default_factory=set)
    """The events logged since the last successful handshake."""

    def on(self, lane: Lane) -> Endpoint | None:
        return self.data if lane is Lane.DATA else self.system

    @property
    def endpoints(self) -> list[Endpoint]:
        return [endpoint for endpoint in (self.data, self.system) if endpoint is not None]

    @property
    def has_messages(self) -> bool:
        return any(endpoint.send_queue.calls or endpoint.send_queue.queue for endpoint in self.endpoints)


class EndpointManager:
    """The peers of one `Remote`, each with an endpoint (a send queue and its stream) for data and one for system
    messages. A peer's key is its address and member ID. An empty member ID means whichever process is at the address,
    so one address can have several keys. A process gets a new member ID (*incarnation*) when it restarts or rejoins.
    """

    def __init__(
        self,
        parts: RemoteParts,
        watches: RemoteWatches,
        block_list: BlockList,
        resend_watches: Callable[[Iterable[tuple[PID, PID]]], None],
        on_goodbye: Callable[[Endpoint], None],
    ) -> None:
        """`resend_watches` takes (watched, watcher) pairs."""
        self.parts = parts
        self.on_goodbye = on_goodbye
        """Called when a peer announces that it is leaving, before its queued requests fail."""
        self.peers: dict[PeerKey, Peer] = {}
        self.joined_at = -math.inf
        """When this process became a member: `inf` while it is joining, and `-inf` if it has not started to."""
        self._watches = watches
        # `watches` is created before this manager, so it gets its lookup of peers by member ID only now.
        watches.keys_of = lambda member_id: [key for key, peer in self.peers.items() if peer.incarnation == member_id]
        self._resend_watches = resend_watches
        self._block_list = block_list
        self._gone = GonePeers(parts.system.clock.now)
        self._takes_sends = True
        """False once the shutdown no longer accepts one-way messages."""
        self._stopped: str | None = None
        """The reason for the shutdown. None while running."""
        self._probes = TaskSet(log, "peer probe failed")
        self._probing: set[tuple[str, PeerKey]] = set()
        """The purpose and peer of each probe in progress, so that it is not started twice."""
        self._stopping = TaskSet(log, "endpoint failed to stop")
        """Tasks that stop endpoints. They must continue when a caller that waits for them is cancelled."""
        self._idle_timer: asyncio.TimerHandle | None = None

    # --- finding endpoints --------------------------------------------------------------------------------

    def get(self, key: PeerKey, lane: Lane) -> Endpoint | None:
        peer = self.peers.get(key)
        return None if peer is None else peer.on(lane)

    def find(self, address: str, member_id: str, lane: Lane) -> Endpoint:
        """Get or create an endpoint. Raises NotHereError or UnreachableError for a peer that must not be dialled."""
        key = (address, member_id)
        if (endpoint := self.get(key, lane)) is not None:
            return endpoint
        if self._stopped is not None:
            raise UnreachableError(f"{address} can no longer be reached: {self._stopped}")
        if address.startswith(CLIENT_PREFIX):
            return self._find_client(key, lane)
        if (reason := self._block_list.reason_of(member_id)) is not None:
            raise NotHereError(f"{member_id} at {address} is gone: blocked: {reason}")
        self._gone.check(key)
        try:
            split(address)
        except ConfigError as error:
            raise UnreachableError(str(error)) from None
        endpoint = DialingEndpoint(self, address, member_id, lane)
        self._add(endpoint)
        if not self._takes_sends:
            endpoint.send_queue.end_sends()
        if self._idle_timer is None:
            self._check_idle_later()
        return endpoint

    def find_and_retry(self, address: str, member_id: str) -> Endpoint:
        """Like `find` on the system lane, but ignore earlier failures: the caller must know if the peer is up now."""
        key = (address, member_id)
        if self._gone.is_replaced(key):
            self._gone.forget(key)
        endpoint = self.find(address, member_id, Lane.SYSTEM)
        endpoint.retry_now()
        return endpoint

    def _find_client(self, key: PeerKey, lane: Lane) -> Endpoint:
        """A client opens each lane on demand, so fall back to its other lane.

        A member that has just joined waits for a client without a stream, which may not have discovered it yet.
        """
        address, member_id = key
        peers = [peer for known, peer in self.peers.items() if known[0] == address and member_id in ("", known[1])]
        on_this_lane = [peer.on(lane) for peer in peers]
        on_any_lane = [endpoint for peer in peers for endpoint in peer.endpoints]
        for endpoint in on_this_lane + on_any_lane:
            if endpoint is not None and endpoint.link is not None:
                return endpoint
        if member_id and self.parts.system.clock.now() < self.joined_at + CLIENT_CONNECTS_S:
            expected = ClientEndpoint(self, address, member_id, lane)
            self._add(expected)
            expected.terminate_after(CLIENT_CONNECTS_S, "the client has opened no stream to this process")
            return expected
        raise UnreachableError(f"{address} is a client without a stream to this process; nothing was sent.")

    def client(self, hello: Hello) -> ClientEndpoint | None:
        """Return the endpoint that should send over a client's new stream, or None if its current stream is better.

        A client may have several streams to this process: it can dial each of our addresses, both with and without our
        member ID. Only one is used for sending. If each replaced the other, the client would reopen them forever.
        """
        endpoint = self.get((hello.address, hello.member_id), hello.lane)
        if not isinstance(endpoint, ClientEndpoint):
            endpoint = ClientEndpoint(self, hello.address, hello.member_id, hello.lane)
            self._add(endpoint)
        if endpoint.link is None:
            return endpoint
        current = endpoint.link.peer
        if current.expected_member_id != hello.expected_member_id:
            names_this_member = bool(hello.expected_member_id)  # such a stream is preferred
            return endpoint if names_this_member else None
        is_reconnect = current.dialled == hello.dialled  # to the same address, so the current stream is obsolete
        return endpoint if is_reconnect else None

    def _add(self, endpoint: Endpoint) -> None:
        peer = self.peers.setdefault(endpoint.key, Peer())
        if endpoint.lane is Lane.DATA:
            peer.data = endpoint
        else:
            peer.system = endpoint

    def allow(self, key: PeerKey) -> None:
        """Allow dialling a peer again that was declared unreachable."""
        self._gone.forget(key)

    @property
    def endpoints(self) -> list[Endpoint]:
        return [endpoint for peer in self.peers.values() for endpoint in peer.endpoints]

    @property
    def dialled(self) -> set[Link | None]:
        """The open links that this process initiated."""
        return {endpoint.link for endpoint in self.endpoints if isinstance(endpoint, DialingEndpoint)}

    @property
    def is_client(self) -> bool:
        return self.parts.system.address.startswith(CLIENT_PREFIX)

    def is_connected(self, key: PeerKey) -> bool:
        """True if a stream to the peer is open on either lane."""
        return key in self.peers and any(endpoint.link is not None for endpoint in self.peers[key].endpoints)

    def _peers_at(self, address: str) -> list[Peer]:
        return [peer for key, peer in self.peers.items() if key[0] == address]

    # --- reports from endpoints ---------------------------------------------------------------------------

    def connected(self, endpoint: Endpoint, hello: Hello) -> None:
        """A stream is open. If it reaches a new incarnation, move or end the watches on the previous one."""
        key = endpoint.key
        events = self.parts.system.event_stream
        same_address = self._peers_at(endpoint.address)
        for other in same_address:
            other.warnings.clear()  # so that the next outage is logged again
        peer = self.peers.get(key)
        if peer is None or peer.incarnation == hello.member_id:
            return
        is_first_connection = all(other.incarnation != hello.member_id for other in same_address)
        previous, peer.incarnation = peer.incarnation, hello.member_id
        if previous is not None:
            if hello.was(previous):  # the same process has rejoined, and its actors still run
                self._watches.watchers_gone(key)  # drop its watches on our actors, which it resends with new PIDs
                self.resend_watches(endpoint)
            else:  # another process: drop the watches in both directions, and send `Terminated` to local watchers
                self._watches.peer_gone(key)
            events.publish(EndpointTerminated(endpoint.address, previous, f"replaced by {hello.member_id}"))
        if is_first_connection:
            log.info("peer connected", peer=endpoint.address, member=hello.member_id)
            events.publish(EndpointConnected(endpoint.address, hello.member_id, hello.joining))

    def resend_watches(self, endpoint: Endpoint) -> None:
        """Resend the watches on a peer, which drops them if it declares this process unreachable."""
        self._resend_watches(self._watches.follow(endpoint.key, endpoint.member_id))

    def force_watch_resend(self, endpoint: Endpoint) -> None:
        """Close an unreachable peer's inbound system streams, because its watches here are about to be dropped.

        The peer may not have noticed any problem. It resends its watches on its next stream.
        """
        system = self.get(endpoint.key, Lane.SYSTEM)
        if (system is not None and system.send_queue.has_system_messages) or self._watches.is_watched(endpoint.key):
            for link in list(self.parts.links):
                if link.peer.lane is Lane.SYSTEM and link.peer.member_id == endpoint.member_id:
                    link.close("its watchers are unreachable")

    def warn_once(self, event: str, endpoint: Endpoint, reason: str) -> None:
        """Log a warning once per address. A process has up to four endpoints, and they fail together."""
        peer = self.peers.get(endpoint.key)
        if peer is not None and not any(event in other.warnings for other in self._peers_at(endpoint.address)):
            peer.warnings.add(event)
            log.warning(event, peer=endpoint.address, member=peer.incarnation or endpoint.member_id, reason=reason)

    def endpoint_failed(self, endpoint: Endpoint, reason: str, *, is_final: bool = False) -> None:
        """Terminate the endpoint's peer, unless the endpoint has been removed or replaced."""
        if self.get(endpoint.key, endpoint.lane) is endpoint:
            self.terminate(endpoint.key, reason, is_final=is_final, may_rejoin=is_final)

    # --- removing peers -----------------------------------------------------------------------------------

    def terminate(self, key: PeerKey, reason: str, *, is_final: bool, may_rejoin: bool = False) -> None:
        """Declare a peer unreachable: close its streams, fail its requests, and notify the watchers of its actors.

        `is_final`: this incarnation is blocked or was replaced, and will never respond again. `may_rejoin`: its process
        may continue as another incarnation, so watchers are notified only if a probe finds that it has not.
        """
        self._declare_gone(key, reason, is_final=is_final)
        address, member_id = key
        is_client = address.startswith(CLIENT_PREFIX)
        if may_rejoin and member_id and not is_client and self._watches.is_watching(key):
            self._watches.watchers_gone(key)  # drops only its watches on our actors; ours wait for the probe
            self._probe("successor", key, self._follow_successor)
        else:
            self._watches.peer_gone(key)  # drops the watches in both directions, and sends `Terminated` to ours
            if is_client:  # a PID without a member ID may refer to this client too
                self._watches.peer_gone((address, ""))

    def _declare_gone(self, key: PeerKey, reason: str, *, is_final: bool) -> None:
        address, member_id = key
        is_replaced = is_final and member_id not in self._block_list
        self._gone.add(key, reason, self.parts.config.reconnect_max_s, is_replaced=is_replaced)

        def not_here(target: str) -> DbgrainsError:
            return NotHereError(f"{target} is not at {address} any more, {member_id} is gone: {reason}")

        if (peer := self._remove(key, reason, not_here if is_final else None)) is not None:
            incarnation = peer.incarnation or member_id
            log.info("peer terminated", peer=address, member=incarnation, reason=reason)
            self.parts.system.event_stream.publish(EndpointTerminated(address, incarnation, reason))

    def _remove(self, key: PeerKey, reason: str, error_of: Callable[[str], DbgrainsError] | None = None) -> Peer | None:
        peer = self.peers.pop(key, None)
        if peer is None:
            return None
        for endpoint in peer.endpoints:
            endpoint.close(reason, error_of)
            self._stopping.spawn(endpoint.stop(), "dbgrains-endpoint-stop")
        return peer

    def forget_member(self, member_id: str, reason: str) -> None:
        """Close all streams to and from an incarnation that is blocked or has left, at any address.

        Only a block is final: a process that was paused may drop off the membership list and return with the same ID.
        """
        is_blocked = member_id in self._block_list
        for key, peer in list(self.peers.items()):
            if member_id in (key[1], peer.incarnation):
                self.terminate(key, reason, is_final=is_blocked and key[1] == member_id, may_rejoin=True)
        for link in list(self.parts.links):
            if link.peer.member_id == member_id:
                link.close(reason)

    def close_unused(self, address: str) -> None:
        """Close the streams that were opened to an address without a member ID, if nothing uses them.

        Closing a socket drops data in flight, so a stream that has carried sends is left to the idle check. A client
        also keeps its streams, because the member may send over them.
        """
        key = (address, "")
        peer = self.peers.get(key)
        if peer is None or peer.has_messages or self._watches.concerns(key):
            return
        connected = [endpoint for endpoint in peer.endpoints if endpoint.link is not None]
        if not any(self.is_client or endpoint.send_queue.has_had_sends for endpoint in connected):
            self._remove(key, "no longer needed")

    def _check_idle_later(self) -> None:
        self._idle_timer = asyncio.get_running_loop().call_later(self.parts.config.idle_after_s, self._check_idle)

    def _check_idle(self) -> None:
        """Remove the dialled peers that have carried no message since the last check."""
        self._idle_timer = None
        idle: dict[PeerKey, Peer] = {}
        busy_members: set[str] = set()
        for key, peer in self.peers.items():
            before, peer.activity = peer.activity, [endpoint.activity for endpoint in peer.endpoints]
            is_busy = peer.activity != before or peer.has_messages or self._watches.concerns(key)
            if not is_busy and not key[0].startswith(CLIENT_PREFIX):
                idle[key] = peer
            elif peer.incarnation is not None and self.is_client:
                busy_members.add(peer.incarnation)  # that member may reach this client over any of its streams
        for key, peer in idle.items():
            if peer.incarnation not in busy_members:
                self._remove(key, "idle")
        if self.peers:
            self._check_idle_later()

    def end_sends(self) -> None:
        """Reject further sends, also to new peers, and ask for receipts for the earlier ones."""
        self._takes_sends = False
        for endpoint in self.endpoints:
            endpoint.send_queue.end_sends()

    async def reset(self, reason: str) -> None:
        """Remove all peers, because this process rejoins as a new incarnation. The next message reconnects.

        Peers that rejected the old incarnation may accept the new one. The caller must resend the watches.
        """
        for key in list(self.peers):
            self._declare_gone(key, reason, is_final=False)
            self._watches.watchers_gone(key)
        self._gone.clear()
        await self._stopping.idle()

    async def stop(self, reason: str) -> None:
        """Remove all peers. No message can be posted afterwards."""
        self._stopped = reason
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        for key in list(self.peers):
            self._remove(key, reason)
        await self._probes.close()
        await self._stopping.idle()

    # --- probes -------------------------------------------------------------------------------------------

    def greet_blocked(self, key: PeerKey) -> None:
        if self._stopped is None:
            self._probe("greeting", key, lambda key: greet_blocked(self.parts, key))

    async def _follow_successor(self, key: PeerKey) -> None:
        """Move the watches on a lost incarnation to its successor. Without one, notify the watchers."""
        successor = None
        try:
            successor = await successor_of(self.parts, key)
        except Exception as error:  # noqa: BLE001  a bug in a transport must not leave watchers waiting
            log.error("successor not found", peer=key[0], member=key[1], **failure_fields(error))
        if successor is None:
            self._watches.peer_gone(key)
        else:
            self._resend_watches(self._watches.follow(key, successor))

    def _probe(self, name: str, key: PeerKey, probe: Callable[[PeerKey], Coroutine[Any, Any, None]]) -> None:
        """Start a probe, unless the same one is in progress."""

        async def run() -> None:
            try:
                await probe(key)
            finally:
                self._probing.discard((name, key))

        if (name, key) not in self._probing:
            self._probing.add((name, key))
            self._probes.spawn(run(), f"dbgrains-{name}")
