"""Inline turns: a shortcut for messages to idle actors.

Such a message need not pass through the mailbox: its turn begins in the step that posts it. `run_inline` runs the whole
turn of an actor that never waits, because its handler has no `await` (see `can_wait`). `call_inline` does so for a
caller in this process, who gets the answer as a plain result: no future, no Task. If the actor may wait, `call_inline`
makes the first step of the turn on behalf of a parked worker, which goes on with the turn if it waits. A `Series`
runs many messages of a topic in these two ways, and makes the actor busy and idle only once for all of them.

This is only a shortcut. Whatever it declines goes to the mailbox, and `TurnCell.drain` runs it. With `ENABLED = False`
everything does: `DBGRAINS_INLINE_TURNS=0 make test-all` runs all tests that way.
"""

from __future__ import annotations

import asyncio
import os
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from dbgrains.actor.fence import GatedHeaders
from dbgrains.actor.future import Future
from dbgrains.actor.messages import PoisonPill
from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.actor.scheduler.workers import WAITS
from dbgrains.actor.status import ASYNC, MAY_WAIT, RUNNING
from dbgrains.serialization.message_copy import FIXED
from dbgrains.util.awaitables import is_awaitable, returned_awaitable

if TYPE_CHECKING:
    from dbgrains.actor.turns import TurnCell


ENABLED = os.environ.get("DBGRAINS_INLINE_TURNS", "1") != "0"

INLINE_BUDGET: Final = 64
"""Requests that run in the steps of their callers before one of these lets the event loop go on."""


class NotInline(Enum):
    NOT_INLINE = "not inline"


NOT_INLINE: Final = NotInline.NOT_INLINE
"""Result when no turn has begun: post the message to the mailbox."""


class InlineCaller(ReplyTo):
    """Sender of a request whose caller takes the result of `run_inline` as the answer.

    A system has one, because only one such turn runs at a time. If a handler asks for its sender, or answers it, a
    Future takes this one's place, and is returned to the caller instead.
    """

    __slots__ = ("_future", "timeout_s")

    def __init__(self) -> None:
        self.timeout_s = 0.0
        """Time for which the present caller waits."""
        self._future: Future | None = None

    def future(self, cell: TurnCell) -> Future:
        """The sender that `cell` uses from now on."""
        self._future = future = Future(cell._system, cell, timeout=self.timeout_s)
        future.begins()
        return future

    def take_future(self) -> Future | None:
        """Return the Future of the turn that has just ended, if it got one."""
        future, self._future = self._future, None
        return future


def run_inline(cell: TurnCell, message: object, sender: Sender, headers: Headers | None) -> Any:
    """Run the turn of a message now if `cell` is idle and never waits; `NOT_INLINE` otherwise.

    `sender` is answered as after each turn. Only for an `InlineCaller` the answer is returned, or the error for the
    requester is raised.
    """
    status = cell._status
    system = cell._system
    if status > ASYNC or system.in_turn or not ENABLED or not system.home._is_owned() or type(message) is PoisonPill:
        return NOT_INLINE
    gate = cell.gate
    if gate is not None and gate.boottime() >= gate.valid_until:
        return NOT_INLINE
    if cell._rare is not None or type(headers) is GatedHeaders:
        cell._note_message(message, headers)
    cell._status = running = status | RUNNING
    cell._message = message
    cell._sender = sender
    cell._headers = headers
    cell.last_used = system.coarse.now
    runner = system.runner
    system.in_turn = True
    try:
        if status:
            result = runner.run(runner.send, cell._actor.receive(cell))
            if runner.turns.gi_yieldfrom is not None:
                raise replaced_handler_error(cell)
        else:
            result = runner.run(cell._actor.receive, cell)
            if result is not None and is_awaitable(result):
                raise returned_awaitable(cell._actor, result)
    except BaseException as error:  # noqa: BLE001 - every way to fail is answered and supervised
        runner.reset()
        system.in_turn = False
        if type(cell._sender) is InlineCaller:
            cell._keep_sender()
        later = system.caller.take_future()  # now: what follows may run other turns
        cell._turn_failed(error)
        cell._end_turn()
        return later
    if runner.context:
        runner.renew()
    system.in_turn = False
    if type(cell._sender) is not InlineCaller:
        later = system.caller.take_future()
        if cell._sender is not None or cell._rare is not None:
            cell._settle(result)
        cell._end_turn()
        return later
    if cell._status == running and cell.box is None and cell._rare is None and cell._message_turn is None:
        cell._message = cell._sender = cell._headers = None  # inlined `_end_turn`
        cell._status = status
    else:
        cell._end_turn()
    if gate is not None and gate.boottime() >= gate.valid_until:
        raise cell._fenced()
    if result is None:
        raise cell._no_reply(message)
    return result if type(result) in FIXED or cell._has_methods else cell._copy_response(result)


def replaced_handler_error(cell: TurnCell) -> TypeError:
    """Error for a turn that waits although its actor could not. It must not go on in the place of the next turn."""
    return TypeError(
        f"`receive` of {cell.describe()} had no await, and was replaced by a function that waits or is a plain def. "
        "Let one `receive` choose the handler, or use Behavior"
    )


def call_inline(cell: TurnCell, message: object, headers: Headers | None, timeout_s: float) -> Any:
    """Run a request now, if its actor is idle. Returns the answer, or raises the error for the requester.

    Two results mean something else. `NOT_INLINE`: no turn has begun. A `Future` (exactly this type): the answer comes
    later, because the turn waits or its handler has kept the sender. Await it.
    """
    status = cell._status
    system = cell._system
    if status <= ASYNC:
        system.caller.timeout_s = timeout_s
        answer = run_inline(cell, message, system.caller, headers)
        return answer.result() if type(answer) is Future and answer.done else answer
    workers = system.workers
    if status > MAY_WAIT or system.in_turn or not ENABLED or not workers.may_begin or not system.home._is_owned():
        return NOT_INLINE
    if type(message) is PoisonPill or cell._is_shut():
        return NOT_INLINE
    if cell._rare is not None or type(headers) is GatedHeaders:
        cell._note_message(message, headers)
    cell._status = MAY_WAIT | RUNNING
    cell._message = message
    cell._sender = answer = Future(system, cell, timeout=timeout_s)
    cell._headers = headers
    cell.last_used = system.coarse.now
    answer.has_begun = True
    try:
        result = workers.begin(cell, cell._actor.receive, cell)
    except BaseException as error:  # noqa: BLE001 - every way to fail is answered and supervised
        cell._turn_failed(error)
        cell._end_turn()
    else:
        if result is not WAITS:
            cell._settle(result)
            cell._end_turn()
    return answer.result() if answer.done else answer


async def call_inline_and_yield(cell: TurnCell, message: object, headers: Headers | None, timeout_s: float) -> Any:
    """Run a request as `call_inline` does, and let the event loop go on after it.

    Not before, or a later request of the same caller would overtake this one.
    """
    answer: Any = None
    try:
        answer = call_inline(cell, message, headers, timeout_s)
    finally:
        if answer is not NOT_INLINE and type(answer) is not Future:  # the caller waits for a Future anyway
            await asyncio.sleep(0)
    return answer
