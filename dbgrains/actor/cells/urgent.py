"""Urgent turns: callbacks, and the `Terminated` messages of watched actors.

They run ahead of queued user messages. Like those, they wait while the actor is suspended or fenced.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context

from dbgrains.actor.cells.cell import RareState
from dbgrains.actor.cells.shared_requests import continue_request
from dbgrains.actor.cells.status import BUSY, ENDED
from dbgrains.actor.cells.watching import Watched
from dbgrains.actor.messages import Terminated
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.reply import Continuation
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import Outcome, RequestCancelledError
lazy from dbgrains.actor.cells.turns import TurnCell


def run_later(cell: TurnCell, seconds: float, callback: Callable[[], Awaitable[None]]) -> None:
    """Run `callback` in its own turn after a delay, unless the actor has stopped by then.

    This is for housekeeping that the grain's next activation repeats, so it does not count for `has_dependents`.
    """
    if not cell._status & ENDED:
        done = new_task(asyncio.sleep(seconds), context=Context(), loop=cell._system.loop)
        reenter_later(cell, Continuation(lambda _: callback(), done, owns_task=True, is_dependent=False))


def reenter_later(cell: TurnCell, continuation: Continuation) -> None:
    rare = cell._rare_state()
    if rare.reentering is None:
        rare.reentering = {}
    rare.reentering[continuation] = None
    continuation.done.add_done_callback(lambda _: _reenter(cell, continuation))


def _reenter(cell: TurnCell, continuation: Continuation) -> None:
    if not continuation.done.cancelled():
        continuation.done.exception()  # retrieve it, so that asyncio does not warn if the callback ignores it
    rare = cell._rare
    if rare is not None and rare.reentering and continuation in rare.reentering:  # else it was cancelled
        del rare.reentering[continuation]
        push_urgent(cell, continuation)


def push_urgent(cell: TurnCell, turn: Continuation | Watched) -> None:
    rare = cell._rare_state()
    if rare.urgent is None:
        rare.urgent = deque()
    rare.urgent.append(turn)
    if not cell._status & BUSY:
        cell._release(cell._status)


def run_urgent(cell: TurnCell, turn: Continuation | Watched) -> Waiting | None:
    """Run a `reenter_after` callback with its original message, or deliver a watched actor's `Terminated`."""
    if isinstance(turn, Continuation):
        if turn.sender is None:  # the actor's own background work must not postpone its idle timeout
            cell._stay_idle()
        cell._message = turn.message
        cell._sender = turn.sender
        cell._headers = turn.headers
        if turn.request is not None:
            turn.request.continuations -= 1  # after its last callback, a request without a response fails
            continue_request(cell, turn.request)
        return cell._first_step(lambda _: turn.callback(turn.done))
    assert turn.why is not None
    watching = cell._rare.watching if cell._rare is not None else None
    if not watching or not watching.take(turn):  # unwatched after this turn had been queued
        return None
    cell._message = Terminated(turn.pid, turn.why)
    cell._sender = cell._headers = None  # the previous sender may be waiting for a deferred reply
    return cell._first_step(cell._actor.receive)


def cancel_continuation(cell: TurnCell, continuation: Continuation) -> None:
    if isinstance(continuation.sender, ReplyTo):
        continuation.sender.fail(
            RequestCancelledError(
                f"{cell.describe()} stopped before it responded to {type(continuation.message).__name__}",
                outcome=Outcome.MAY_HAVE_RUN,
            )
        )


def shrink_after_urgent_turns(cell: TurnCell, rare: RareState) -> None:
    """Drop `_rare` if only callbacks have needed it, such as the one that prunes a grain's records of jobs."""
    if rare.urgent:
        return
    rare.urgent = None
    if rare.is_unused and not cell._needs_activity_hook:
        cell.last_used, cell._rare = cell.idle_since, None
