"""Keepalive: when a silent peer is asked for a sign of life, and when it is given up.

A peer may be silent because its host is gone, or because a turn there blocks the event loop. The system of its host
tells them apart: it acknowledges packets whatever the process does. So a process that stands still is waited for
longer than a host that is gone: until a member has lost its lease, if that is known.
"""

from __future__ import annotations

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

_ACK_SHARE_MAX: Final = 0.6
"""The later part of the silence. A peer whose buffer is full is asked for room at intervals that double, so its last
acknowledgement may be half as old as the silence."""


class KeepaliveStep(Enum):
    """Step: what to do about a silent peer."""

    WAIT = 0
    PING = 1
    GIVE_UP = 2


class Keepalive:
    """Decides about one peer.

    Counts ticks instead of seconds: when this process stands still, one tick is late, and the peer is not blamed.
    """

    def __init__(self, interval_s: float, timeout_s: float, standstill_s: float) -> None:
        self.tick_s = min(interval_s / _TICKS_PER_INTERVAL, TICK_MAX_S)
        self._silent = 0
        self._ping_at = round(interval_s / self.tick_s)
        self._give_up_at = self._ping_at + max(1, math.ceil(timeout_s / self.tick_s))
        self._standstill_at = max(self._give_up_at, math.ceil(standstill_s / self.tick_s))

    def tick(self, is_alive: bool, is_host_there: Callable[[float], bool]) -> KeepaliveStep:
        """Call this each `tick_s`. `is_alive`: the peer has sent and read since the last call. `is_host_there` is asked
        when the time of a silent peer is over, and gets the seconds of silence."""
        self._silent = 0 if is_alive else self._silent + 1
        if self._silent >= self._give_up_at and (
            self._silent >= self._standstill_at or not is_host_there(self._silent * self.tick_s)
        ):
            return KeepaliveStep.GIVE_UP
        return KeepaliveStep.PING if self._silent and self._silent % self._ping_at == 0 else KeepaliveStep.WAIT


def acknowledges(connected: Any, silent_s: float) -> bool:
    """True if the system at the other end of a socket has acknowledged something in the later part of `silent_s`. False
    where this system doesn't tell."""
    if _TCP_INFO is None:
        return False
    try:
        info = connected.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _LAST_ACK_AT + 4)
    except OSError:
        return False
    if len(info) < _LAST_ACK_AT + 4:
        return False
    (acknowledged_ms,) = struct.unpack_from("=I", info, _LAST_ACK_AT)
    return bool(acknowledged_ms < silent_s * 1000 * _ACK_SHARE_MAX)
