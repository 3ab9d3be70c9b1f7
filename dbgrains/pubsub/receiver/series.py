"""Series: runs many topic messages inline, back to back, on one idle subscriber.

This is the batch form of `actor/scheduler/inline.py`, and follows the same rules. The subscriber is marked as running
only once for the whole series.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextvars import Context
from types import CoroutineType
from typing import Any, Final, Generic, TypeVar

from dbgrains.actor.cells.status import MAY_WAIT, RUNNING
from dbgrains.actor.cells.turns import TurnCell
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.actor.scheduler import inline
from dbgrains.actor.scheduler.workers import WAITS
from dbgrains.util.awaitables import is_awaitable, returned_awaitable
from dbgrains.util.tasks import is_cancelled

SenderT = TypeVar("SenderT", bound=ReplyTo)


_NEEDS_NEW_CONTEXT: Final = object()
"""A turn has set a context variable or cancelled its Task, which must not affect the next turn."""


class Series(Generic[SenderT]):
    """Runs many messages of one sender in one context and one Task, because entering these costs more than a turn.

    It can be reused for the next actor while `last_turn_needs_ack` is False.
    """

    __slots__ = ("_context", "_count", "_messages", "last_turn_needs_ack", "sender")

    _context: Context
    """The context in which `_turns` runs. It is empty unless a turn has set a variable."""
    _count: int
    _messages: Iterator[tuple[object, Headers]]

    def __init__(self, sender: SenderT) -> None:
        self.sender = sender
        self.last_turn_needs_ack = False
        """True if a turn has awaited, failed, replied or kept the sender. `sender` gets that turn's outcome."""

    def run(self, cell: TurnCell, messages: Iterator[tuple[object, Headers]]) -> int:
        """Run messages while `cell` is idle and each turn finishes inline, returns None and ignores the sender.

        Returns the number of such turns. One more turn may follow them (`last_turn_needs_ack`). Later messages have not
        started.
        """
        status = cell._status
        system = cell._system
        if status > MAY_WAIT or system.in_turn or not inline.ENABLED:
            return 0
        if status == MAY_WAIT and not system.workers.may_begin:
            return 0
        cell._status = status | RUNNING
        cell._sender = self.sender
        cell.last_used = system.coarse.now
        self._messages, self._count = messages, 0
        runner = system.runner
        result: Any = _NEEDS_NEW_CONTEXT
        system.in_turn = True
        try:
            while result is _NEEDS_NEW_CONTEXT:
                if status == MAY_WAIT:
                    self._context = system.workers.next_context()
                    result = system.workers.begin(cell, self._turns, cell)
                else:
                    self._context = runner.context
                    result = runner.run(runner.send, self._turns(cell))
                    if runner.turns.gi_yieldfrom is not None:
                        raise inline.replaced_handler_error(cell)
                    if runner.context:
                        runner.renew()
        except BaseException as error:  # noqa: BLE001 - every failure is reported and supervised
            runner.reset()
            system.in_turn = False
            self.last_turn_needs_ack = True
            cell._turn_failed(error)
            cell._end_turn()
            return self._count
        system.in_turn = False
        if result is WAITS:
            self.last_turn_needs_ack = True
        else:
            if self.last_turn_needs_ack:
                cell._settle(result)
            cell._end_turn()
        return self._count

    async def _turns(self, cell: TurnCell) -> Any:
        """Returns the result of the last turn, or `_NEEDS_NEW_CONTEXT`."""
        running, sender, fence, actor = cell._status, self.sender, cell.fence, cell._actor
        context = self._context
        task = asyncio.current_task() if running & MAY_WAIT else None
        for message, headers in self._messages:
            if fence is not None and fence.boottime() >= fence.valid_until:
                break
            if cell._rare is not None:
                cell._track_activity(message, headers)
            cell._message = message
            cell._headers = headers
            result = actor.receive(cell)
            if result is not None and (type(result) is CoroutineType or is_awaitable(result)):
                if running == RUNNING:
                    raise returned_awaitable(cell._actor, result)
                result = await result
            if self.last_turn_needs_ack or result is not None or cell._status != running or cell._sender is not sender:
                self.last_turn_needs_ack = True
                return result
            self._count += 1
            if cell._mailbox_turn is not None:
                cell._close_mailbox_turn()
            if cell.box is not None or (cell._rare is not None and cell._rare.urgent):
                break  # other turns wait
            if context or (task is not None and is_cancelled(task)):
                return _NEEDS_NEW_CONTEXT
        return None
