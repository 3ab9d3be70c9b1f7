"""Acceptor: runs the streams that peers open, from the handshake until the link ends."""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Final

from dbgrains.errors import ConnectionLostError
from dbgrains.logs.logger import get_logger
from dbgrains.remote.authorization import RejectionLog
from dbgrains.remote.endpoint_manager import EndpointManager
from dbgrains.remote.events import EndpointRejected
from dbgrains.remote.handshake import HandshakeRefusedError, Hello, Lane, RejectionCode, respond
from dbgrains.remote.link import Link
from dbgrains.remote.parts import RemoteParts
from dbgrains.remote.transport import Connection

HANDSHAKES_MAX: Final = 512
"""The limit for inbound handshakes in progress. A member completes one in milliseconds."""

_BACKLOG_POLL_S: Final = 0.005

log = get_logger(__name__)


class Acceptor:
    """Runs the streams that peers open: the handshake, then the link."""

    def __init__(self, parts: RemoteParts, endpoints: EndpointManager) -> None:
        self._parts = parts
        self._endpoints = endpoints
        self._rejections = RejectionLog(log)
        self._handshake_timeouts: dict[asyncio.Timeout, None] = {}
        """The timeouts of the handshakes in progress, oldest first."""

    async def accept(self, connection: Connection) -> None:
        """Run one stream until it ends. Nothing that the peer does makes this raise."""
        parts = self._parts
        own = replace(parts.hello(Lane.DATA, ""), number=next(parts.streams))
        try:
            peer = await self._greet(connection, own)
        except (HandshakeRefusedError, ConnectionLostError) as error:
            parts.inbound.statistics.handshakes_refused += 1
            self._rejections.add("peer not accepted", connection.peer, str(error))
            if isinstance(error, HandshakeRefusedError) and error.peer and self._is_reportable(error, own, connection):
                parts.system.event_stream.publish(EndpointRejected._of(error.peer.address, error.peer.member_id, error))
            return
        if own.member_id != parts.system.id:
            await connection.close("this process joined again as a new incarnation")
            return  # its messages would be meant for the earlier incarnation
        parts.verified.accepted(peer)
        self._endpoints.allow((peer.address, peer.member_id))
        endpoint = self._endpoints.client(peer) if peer.is_client else None
        admission = parts.admission
        guard = None if admission is None else admission.guard(connection.peer_names, peer, parts.inbound.serializers)
        link = Link(
            connection=connection,
            peer=peer,
            config=parts.config,
            inbound=parts.inbound,
            send_queue=None if endpoint is None else endpoint.send_queue,
            guard=guard,
        )
        if parts.inbound.leaving:  # this process started leaving during the handshake
            link.say_goodbye("the process is stopping")
        if endpoint is not None:
            self._endpoints.connected(endpoint, peer)
            await endpoint.serve(link)
            return
        earlier = [
            link
            for link in parts.links
            if link.send_queue is None and link.peer.member_id == peer.member_id and link.peer.lane is peer.lane
        ]
        parts.links[link] = None
        try:
            await self._wait_for_backlog(earlier)
            for previous in earlier:
                if peer.replaces(previous.peer):  # anything still arriving there would be out of order
                    previous.close("the peer has opened a new stream")
            await link.run()
        finally:
            parts.links.pop(link, None)

    async def _wait_for_backlog(self, earlier: list[Link]) -> None:
        """Wait until a peer's earlier streams have delivered what they received, so that the new stream cannot overtake
        them.

        The wait has a timeout, because a peer that reaches this process at two addresses may keep another stream busy.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + self._parts.config.handshake_timeout_s
        while any(link.is_behind and not link.closed for link in earlier) and loop.time() < end:
            await asyncio.sleep(_BACKLOG_POLL_S)

    def _is_reportable(self, error: HandshakeRefusedError, own: Hello, connection: Connection) -> bool:
        """True if an inbound rejection may be this process's fault: it is blocked, or its settings differ from a
        member's.

        A restarted seed has no member to dial, so this is its only way to find out. Members that it found while joining
        report it on its outbound streams instead, where both sides state which one joined later.
        """
        peer, admission = error.peer, self._parts.admission
        if error.code is RejectionCode.SETTINGS and peer and peer.is_member:
            has_right = admission is None or admission.rejection(connection.peer_names, peer) is None
            return has_right and (own.joining or error.about != own.member_id)
        return error.code is RejectionCode.BLOCKED

    async def _greet(self, connection: Connection, own: Hello) -> Hello:
        """Respond to the peer's hello. If too many handshakes are in progress, abort the oldest."""
        config, admission = self._parts.config, self._parts.admission
        rejection = None if admission is None else partial(admission.rejection, connection.peer_names)
        limit = asyncio.timeout(None)
        if len(self._handshake_timeouts) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshake_timeouts))
            del self._handshake_timeouts[oldest]  # now, so that the next connection of a burst aborts another one
            oldest.reschedule(asyncio.get_running_loop().time())
        try:
            async with limit:
                self._handshake_timeouts[limit] = None
                return await respond(
                    connection,
                    own,
                    config.handshake_timeout_s,
                    leaving=self._parts.inbound.leaving,
                    rejection=rejection,
                )
        except TimeoutError:
            raise ConnectionLostError(f"{HANDSHAKES_MAX} newer connections are waiting for a handshake too") from None
        finally:
            self._handshake_timeouts.pop(limit, None)
