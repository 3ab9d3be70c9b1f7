"""Decides when to ping a silent peer, and when to disconnect it.

A peer may be silent because its host is down, or because a turn blocks its event loop. The host's kernel tells the two
apart, because it acknowledges TCP segments whatever the process does. So a blocked process gets more time than a dead
host: until its lease has expired, if the lease time is known.
"""

import math
import socket
import struct
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

TICK_MAX_S: Final = 1.0

_TICKS_PER_INTERVAL: Final = 4

_TCP_INFO: Final = getattr(socket, "TCP_INFO", None)
"""Only Linux has it."""

_LAST_ACK_AT: Final = 56
"""Offset in `struct tcp_info` of the milliseconds since the last acknowledgement."""

_ACK_AGE_FRACTION_MAX: Final = 0.6
"""Maximum age of the last acknowledgement, relative to the silence. TCP probes a full peer at doubling intervals, so it
may be half as old.
"""


class KeepaliveStep(Enum):
    """The action for a peer at one tick."""

    WAIT = 0
    PING = 1
    DISCONNECT = 2


class Keepalive:
    """Tracks one peer. It counts ticks instead of seconds, so that a pause of this process delays one tick, and is not
    blamed on the peer.
    """

    def __init__(self, interval_s: float, timeout_s: float, standstill_s: float) -> None:
        self.tick_s = min(interval_s / _TICKS_PER_INTERVAL, TICK_MAX_S)
        self._silent_ticks = 0
        self._ping_interval_ticks = round(interval_s / self.tick_s)
        self._dead_host_ticks = self._ping_interval_ticks + max(1, math.ceil(timeout_s / self.tick_s))
        self._blocked_process_ticks = max(self._dead_host_ticks, math.ceil(standstill_s / self.tick_s))

    def next_tick_at(self, now: float) -> float:
        """The multiple of `tick_s` that is closest to one tick from `now`.

        A member has four connections per peer. With common tick times, the process wakes up once for all of them.
        """
        return (round(now / self.tick_s) + 1) * self.tick_s

    def tick(self, is_alive: bool, is_host_there: Callable[[float], bool]) -> KeepaliveStep:
        """Call this every `tick_s`. `is_alive`: the peer has sent and read since the last call. `is_host_there` is
        called with the seconds of silence once the timeout has passed.
        """
        self._silent_ticks = 0 if is_alive else self._silent_ticks + 1
        if self._silent_ticks >= self._blocked_process_ticks:
            return KeepaliveStep.DISCONNECT
        if self._silent_ticks >= self._dead_host_ticks and not is_host_there(self._silent_ticks * self.tick_s):
            return KeepaliveStep.DISCONNECT
        if self._silent_ticks and self._silent_ticks % self._ping_interval_ticks == 0:
            return KeepaliveStep.PING
        return KeepaliveStep.WAIT


def acknowledges(connected: Any, silent_s: float) -> bool:
    """True if the peer's kernel has acknowledged something recently. False on platforms that do not report it."""
    if _TCP_INFO is None:
        return False
    try:
        info = connected.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _LAST_ACK_AT + 4)
    except OSError:
        return False
    if len(info) < _LAST_ACK_AT + 4:
        return False
    (acknowledged_ms,) = struct.unpack_from("=I", info, _LAST_ACK_AT)
    return bool(acknowledged_ms < silent_s * 1000 * _ACK_AGE_FRACTION_MAX)
