"""Handshakes that only find out who is at an address. The connection is closed immediately afterwards."""

import asyncio
from collections.abc import Sequence
from typing import Final

from dbgrains.errors import ConnectionLostError, UnreachableError
from dbgrains.remote.events import EndpointRejected
from dbgrains.remote.handshake import HandshakeRefusedError, Lane, RejectionCode, greet
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.remote.parts import RemoteParts
lazy from dbgrains.remote.watch import PeerKey

TIMEOUT_S: Final = 1.0

NO_RESPONSE: Final = (TimeoutError, UnreachableError, ConnectionLostError)


async def probe(parts: RemoteParts, key: PeerKey) -> tuple[HandshakeRefusedError | None, Sequence[str]]:
    """Return the handshake's rejection, if any, and the names in the peer's certificate. Raises one of NO_RESPONSE."""
    address, member_id = key
    async with asyncio.timeout(TIMEOUT_S):
        connection = await parts.transport.connect(address)
        try:
            own = parts.verified.without_unverified_blocks(parts.hello(Lane.SYSTEM, member_id))
            await greet(connection, own, TIMEOUT_S)
        except HandshakeRefusedError as error:
            return error, connection.peer_names
        else:
            return None, connection.peer_names
        finally:
            await connection.close("it was only a probe")


async def successor_of(parts: RemoteParts, key: PeerKey) -> str | None:
    """The member ID under which a lost peer's process has rejoined. None if it has not, as far as can be known.

    A blocked member rejoins after a delay, and its actors other than grains survive that. So its address is probed
    before their watchers are notified:

        response                                                result
        a new incarnation that names this one as its previous   its member ID
        another process, a refused connection, or none          None: the process has exited, or is paused
        this incarnation                                        probe again: it is about to rejoin
    """
    config, system = parts.config, parts.system
    until = system.clock.now() + config.unreachable_after_s
    attempt = 0
    while system.clock.now() < until:
        try:
            error, _ = await probe(parts, key)
        except NO_RESPONSE:
            return None
        if error is not None and error.code is RejectionCode.WRONG_INCARNATION:
            return error.peer.member_id if error.peer is not None and error.peer.was(key[1]) else None
        first_s, max_s = config.reconnect_min_s, config.reconnect_max_s
        await asyncio.sleep(backoff_s(attempt, first_s=first_s, max_s=max_s, jitter=0.5, random=system.random.random()))
        attempt += 1
    return None


async def greet_blocked(parts: RemoteParts, key: PeerKey) -> None:
    """Probe a blocked member and publish the rejection, so that both sides find out who has blocked whom.

    If the two sides of a network partition have blocked each other, neither would otherwise connect to the other again.
    """
    _, member_id = key
    if member_id not in parts.verified:  # it may belong to another cluster, whose database was copied for this one
        return
    try:
        error, names = await probe(parts, key)
    except NO_RESPONSE:
        return  # most blocked members are dead
    if error is None or error.code is not RejectionCode.BLOCKED or error.peer is None:
        return
    # With access control, the names in the peer's certificate must permit the role that it claims.
    is_trusted = parts.admission is None or parts.admission.rejection(names, error.peer) is None
    if is_trusted:
        parts.system.event_stream.publish(EndpointRejected._of(*key, error))
