"""Series: runs many topic messages inline, back to back, on one idle subscriber.

This is the batch form of `inline.py`, and follows the same rules. The subscriber is marked as running
only once for the whole series.
"""

import asyncio
from collections.abc import Iterator
from contextvars import Context
from types import CoroutineType
from typing import Final

from dbgrains.actor.cells.status import MAY_WAIT, RUNNING
from dbgrains.actor.cells.turns import TurnCell
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.actor.scheduler import inline
from dbgrains.actor.scheduler.workers import WAITS
from dbgrains.concurrency.awaitables import is_awaitable, returned_awaitable
from dbgrains.concurrency.tasks import is_cancelled

_NEEDS_NEW_CONTEXT: Final = sentinel("_NEEDS_NEW_CONTEXT")
"""A turn has set a context variable or cancelled its Task, which must not affect the next turn."""


class Series[SenderT: ReplyTo]:
    """Runs one inline turn after another. They share one sender, one `contextvars.Context` and one Task, because
    entering these costs more than a turn. This is a hot path, so it has no helper methods.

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
        is_idle = status <= MAY_WAIT  # every higher bit of the status is a reason to queue messages
        needs_task = status == MAY_WAIT  # the handler may suspend, so it borrows the Task of a parked worker
        if not is_idle or system.in_turn or not inline.ENABLED:  # inline turns do not nest
            return 0
        if needs_task and not system.workers.may_begin:
            return 0
        cell._status = status | RUNNING
        cell._sender = self.sender
        cell.last_used = system.coarse.now
        self._messages, self._count = messages, 0  # `_turns` consumes the messages, and counts the finished ones
        runner = system.runner  # runs a coroutine that never suspends, without a Task
        result: object = _NEEDS_NEW_CONTEXT
        system.in_turn = True
        try:
            # Usually one iteration. If a turn sets a context variable, the remaining turns continue in a fresh context.
            while result is _NEEDS_NEW_CONTEXT:
                if needs_task:
                    self._context = system.workers.next_context()
                    result = system.workers.begin(cell, self._turns, cell)
                else:
                    self._context = runner.context
                    result = runner.run(runner.send, self._turns(cell))
                    has_suspended = runner.turns.gi_yieldfrom is not None
                    if has_suspended:  # only possible if the handler was replaced by one that awaits
                        raise inline.replaced_handler_error(cell)
                    if runner.context:  # not empty: a turn has set a variable, which later turns must not see
                        runner.renew()
        except BaseException as error:  # noqa: BLE001 - every failure is reported and supervised
            runner.reset()  # an exception makes it unusable
            system.in_turn = False
            self.last_turn_needs_ack = True
            cell._turn_failed(error)
            cell._end_turn()
            return self._count
        system.in_turn = False
        if result is WAITS:  # the last turn has suspended, and the worker will finish it
            self.last_turn_needs_ack = True
        else:
            if self.last_turn_needs_ack:
                cell._settle(result)  # responds to the sender
            cell._end_turn()
        return self._count

    async def _turns(self, cell: TurnCell) -> object:
        """Call the handler for each remaining message, and count the turns that need no further attention.

        Usually a handler returns None without suspending or using the sender, and counting it is enough. Any other turn
        *needs an ack*: its outcome must be reported to the shared sender, so it is the last turn of the series.

        Returns the result of a turn that needs an ack, or else None. Returns `_NEEDS_NEW_CONTEXT` to be called again if
        a turn has set a context variable or cancelled the Task, which must not affect the next turn.
        """
        initial_status, sender, lease, actor = cell._status, self.sender, cell.fence, cell._actor
        context_variables = self._context  # empty, and so false, until a handler sets one
        # Besides `RUNNING`, the status has only the bits that describe the handler: none for a plain `def`, and
        # `MAY_WAIT` for an `async def` that can suspend. Only the latter runs in a Task.
        is_plain_def = initial_status == RUNNING
        task = asyncio.current_task() if initial_status & MAY_WAIT else None
        for message, headers in self._messages:
            if lease is not None and lease.boottime() >= lease.valid_until:
                break  # the lease has expired, so the grain may be active elsewhere
            if cell._rare is not None:  # the actor uses optional features, such as timers or a receive timeout
                cell._track_activity(message, headers)
            cell._message = message  # `cell` is also the handler's context, so this is its `context.message`
            cell._headers = headers
            result = actor.receive(cell)
            if result is not None and (type(result) is CoroutineType or is_awaitable(result)):
                if is_plain_def:
                    raise returned_awaitable(cell._actor, result)
                result = await result
            if (
                self.last_turn_needs_ack  # the turn has suspended, and `run` has returned in the meantime
                or result is not None
                or cell._status != initial_status  # for example, the handler has responded or kept the sender
                or cell._sender is not sender
            ):
                self.last_turn_needs_ack = True
                return result
            self._count += 1
            if cell._mailbox_turn is not None:  # a record of this turn, which the next must not inherit
                cell._close_mailbox_turn()
            if cell.box is not None or (cell._rare is not None and cell._rare.urgent):
                break  # messages in the mailbox, or continuations, are waiting and must not be overtaken
            if context_variables or (task is not None and is_cancelled(task)):
                return _NEEDS_NEW_CONTEXT
        return None
