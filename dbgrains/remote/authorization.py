"""Admission: which processes may connect, and what a client can reach, by the names in their certificates.

The links ask an `Admission` once per stream, and its `Guard` once per name and stream: a message costs nothing more.
Without an `AccessPolicy` there is neither. `cluster/access` implements both. `Refusals` logs peers that were not
accepted, for these and all other reasons.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from dbgrains.logger import Logger
    from dbgrains.remote.handshake import Hello
    from dbgrains.remote.inbound import Inbound, Target
    from dbgrains.remote.serializer import Decode, WireType

REFUSALS_LOGGED_MAX: Final = 10
"""Lines per second about refused peers. The next line after that says how many were left out."""


class Guard(Protocol):
    """Limits what the peer of one stream can reach."""

    def target(self, name: str) -> Target:
        """The receiver of messages to `name`: the real one, or one that refuses them."""
        ...

    def decoder(self, wire: WireType) -> Decode:
        """The decoder for a type of messages. That of a type which this peer must not send raises."""
        ...


class Admission(Protocol):
    """Decides about the peers of one process."""

    def refusal(self, names: Sequence[str], peer: Hello) -> str | None:
        """The reason why a process with these names may not be what its hello says; None if it may."""
        ...

    def guard(self, names: Sequence[str], peer: Hello, inbound: Inbound) -> Guard | None:
        """The limits for a stream that this peer opened; None if it has none."""
        ...


class Refusals:
    """Logs the reasons for which peers are refused. A broken client may connect a thousand times a second."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._second = 0
        self._lines = 0
        self._left_out = 0

    def add(self, event: str, peer: str, reason: str, **fields: str) -> None:
        """Log one refusal, unless there were too many in this second. `fields` are added to its line."""
        second = int(asyncio.get_running_loop().time())
        if second != self._second:
            self._second = second
            self._lines = 0
        self._lines += 1
        if self._lines > REFUSALS_LOGGED_MAX:
            self._left_out += 1
            return
        more = {"left_out": self._left_out} if self._left_out else {}
        self._left_out = 0
        self._log.warning(event, peer=peer, reason=reason, **fields, **more)
