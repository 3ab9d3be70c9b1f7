"""Successor: the next incarnation of a process whose last one was lost, so that its actors can be watched on.

A member that was blocked, or has lost its registration, notices it and joins again after a pause. Its actors live on,
except for grains. So before a watched actor is declared gone, `successor_of` connects to its address:

    answer                                                       result
    another incarnation, which says that it was this one         its member id
    another process, a refused connection, or no answer          None: the process has ended, or stands still
    this incarnation                                             try again: it is about to join again
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dbgrains.errors import ConnectionLostError, UnreachableError
from dbgrains.remote.handshake import HandshakeRefusedError, Lane, RefusalCode, greet
from dbgrains.util.backoff import backoff_s

if TYPE_CHECKING:
    from dbgrains.remote.endpoint import RemoteParts
    from dbgrains.remote.watch import PeerKey

ANSWER_S: Final = 1.0
"""Time that a process may take for the handshake. A process that stands still gets no more time."""


async def successor_of(parts: RemoteParts, key: PeerKey) -> str | None:
    """The member id under which the process of this peer goes on; None if it doesn't, as far as can be known."""
    config, system = parts.config, parts.system
    until = system.clock.now() + config.unreachable_after_s
    attempt = 0
    while system.clock.now() < until:
        try:
            async with asyncio.timeout(ANSWER_S):
                await _ask(parts, key)
        except HandshakeRefusedError as error:
            if error.code is RefusalCode.WRONG_INCARNATION:
                peer = error.peer
                return peer.member_id if peer is not None and peer.was(key[1]) else None
        except (TimeoutError, UnreachableError, ConnectionLostError):
            return None
        await asyncio.sleep(
            backoff_s(
                attempt, first_s=config.reconnect_min_s, max_s=config.reconnect_max_s, jitter=0.5,
                random=system.random.random(),
            )
        )  # fmt: skip
        attempt += 1
    return None


async def _ask(parts: RemoteParts, key: PeerKey) -> None:
    address, member_id = key
    connection = await parts.transport.connect(address)
    try:
        await greet(connection, parts.hello(Lane.SYSTEM, member_id), ANSWER_S)
    finally:
        await connection.close("asked who is there")
