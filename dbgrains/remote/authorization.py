"""Authorization by certificate names: which processes may connect, and what a client may reach.

`Admission` is consulted once per stream, and its `Guard` for each message. Streams of members have no guard.
`cluster.access` implements both, if the cluster has an `AccessPolicy`.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, Protocol

from dbgrains.logs.throttle import LogThrottle
lazy from dbgrains.actor.process import Process
lazy from dbgrains.errors import DbgrainsError
lazy from dbgrains.logs.logger import Logger
lazy from dbgrains.remote.frame import Extras
lazy from dbgrains.remote.handshake import Hello
lazy from dbgrains.remote.serializer import Decode, Serializers, WireType

REJECTIONS_LOGGED_MAX: Final = 10
"""Log lines per second about rejected peers. The next line reports how many were suppressed."""


class Guard(Protocol):
    """Restricts what the peer of one stream can reach."""

    def denial(self, target: str, process: Process | None, message: object, extras: Extras) -> DbgrainsError | None:
        """The reason why the peer may not send this message to `process`, whose name is `target`. None if it may.

        A message that this process cannot decode is an `EncodedMessage`.
        """
        ...

    def decoder(self, wire: WireType) -> Decode:
        """The decoder for a message type. It raises if this peer must not send that type."""
        ...


class Admission(Protocol):
    """Authorizes the peers of one process."""

    def rejection(self, names: Sequence[str], peer: Hello) -> str | None:
        """The reason why a certificate with these names does not permit the role in `peer`. None if it does."""
        ...

    def guard(self, names: Sequence[str], peer: Hello, serializers: Serializers) -> Guard | None:
        """The restrictions for a stream that this peer has opened, if any."""
        ...


class RejectionLog:
    """Logs rejected peers with a rate limit, because a broken client may connect a thousand times a second."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._throttle = LogThrottle(REJECTIONS_LOGGED_MAX, interval_s=1.0)

    def add(self, event: str, peer: str, reason: str, **fields: str) -> None:
        suppressed = self._throttle.admit(asyncio.get_running_loop().time())
        if suppressed is not None:
            more = {"left_out": suppressed} if suppressed else {}
            self._log.warning(event, peer=peer, reason=reason, **fields, **more)
