"""ReceiveTimer: sends `ReceiveTimeout` to an actor that has had no message for a while."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.mailbox.batching import MessageBatch
from dbgrains.actor.messages import RECEIVE_TIMEOUT, NotInfluenceReceiveTimeout

if TYPE_CHECKING:
    from dbgrains.actor.cells.turns import TurnCell

_TIMER_SLACK_S: Final = 0.002
"""Event loops have millisecond resolution, and may fire a timer slightly early."""


class ReceiveTimer:
    """A message only records its time, which is cheaper than rearming the event loop's timer."""

    __slots__ = ("_cell", "_handle", "_reset_at", "_timeout_s")

    def __init__(self, cell: TurnCell, timeout_s: float) -> None:
        self._cell = cell
        self._timeout_s = timeout_s
        self._reset_at = cell._system.clock.now()
        self._handle = cell._system.loop.call_later(timeout_s, self._fire)

    def reset_for(self, message: object) -> None:
        """Called at the start of a turn, and at its end if it had to wait."""
        if _resets_timeout(message):
            self._reset_at = self._cell._system.clock.now()

    def cancel(self) -> None:
        self._handle.cancel()

    def _fire(self) -> None:
        cell = self._cell
        left_s = self._timeout_s - (cell._system.clock.now() - self._reset_at)
        is_due = left_s <= _TIMER_SLACK_S
        self._handle = cell._system.loop.call_later(self._timeout_s if is_due else left_s, self._fire)
        if is_due and cell.is_idle:  # a long turn does not count as idle time
            cell.post_user(RECEIVE_TIMEOUT, None, FencedHeaders.of(cell, None))


def _resets_timeout(message: object) -> bool:
    if isinstance(message, MessageBatch):
        return any(_resets_timeout(one) for one in message.messages)
    return not isinstance(message, NotInfluenceReceiveTimeout)
