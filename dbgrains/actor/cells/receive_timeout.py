"""ReceiveTimer: notices that an actor has had no message for a while."""

from collections.abc import Callable
from typing import Final

from dbgrains.actor.mailbox.batching import MessageBatch
from dbgrains.actor.messages import NotInfluenceReceiveTimeout
lazy from dbgrains.actor.system_base import SystemBase

_TIMER_SLACK_S: Final = 0.002
"""Event loops have millisecond resolution, and may fire a timer slightly early."""


class ReceiveTimer:
    """A message only records its time, which is cheaper than rearming the event loop's timer."""

    __slots__ = ("_handle", "_on_due", "_reset_at", "_system", "_timeout_s")

    def __init__(self, system: SystemBase, timeout_s: float, on_due: Callable[[], None]) -> None:
        self._system, self._on_due = system, on_due
        self._timeout_s = timeout_s
        self._reset_at = self._system.clock.now()
        self._handle = self._system.loop.call_later(timeout_s, self._fire)

    def reset_for(self, message: object) -> None:
        """Called at the start of a turn, and at its end if it had to wait."""
        if _resets_timeout(message):
            self._reset_at = self._system.clock.now()

    def cancel(self) -> None:
        self._handle.cancel()

    def _fire(self) -> None:
        left_s = self._timeout_s - (self._system.clock.now() - self._reset_at)
        is_due = left_s <= _TIMER_SLACK_S
        self._handle = self._system.loop.call_later(self._timeout_s if is_due else left_s, self._fire)
        if is_due:
            self._on_due()


def _resets_timeout(message: object) -> bool:
    if isinstance(message, MessageBatch):
        return any(map(_resets_timeout, message.messages))
    return not isinstance(message, NotInfluenceReceiveTimeout)
