"""Runs the turns for Started, Restarting, Stopping and Stopped. `lifecycle.py` decides when."""

import asyncio
from collections.abc import Awaitable, Callable

from dbgrains.actor.cells.status import ASYNC, MAY_WAIT, SUSPENDED, UNSTARTED
from dbgrains.actor.messages import STARTED, Lifecycle
from dbgrains.actor.scheduler.turn_context import TurnRunner
from dbgrains.actor.scheduler.workers import Waiting
from dbgrains.concurrency.awaitables import is_awaitable, returned_awaitable, step_to_end
from dbgrains.errors.failure import is_exit_by_signal, is_failure
from dbgrains.errors.failure_text import repr_of
from dbgrains.logs.logger import get_logger
lazy from dbgrains.actor.cells.lifecycle import LifecycleCell

_log = get_logger(__name__)


def first_lifecycle_step(cell: LifecycleCell, step: Callable[[LifecycleCell], Awaitable[None]]) -> Waiting | None:
    """Run a lifecycle coroutine until it first waits. Returns the rest of it, or None if it has finished."""
    runner = cell._system.workers.runner
    yielded = runner.first_step(step, cell)
    if runner.waits:
        return runner.finish(yielded)
    if runner.context:
        runner.renew()
    return None


def try_start_inline(cell: LifecycleCell, runner: TurnRunner) -> bool:
    """Create the actor and run its Started turn. Returns False, without running it, if that turn can wait."""
    runner.run(cell._create_actor)  # `run` calls a function with the turn's own context variables
    if cell._starts_without_a_turn():
        return True
    status = cell._status  # `_create_actor` has recorded the handler's type in it
    if status & MAY_WAIT:
        return False
    cell._message = STARTED
    if status & ASYNC:  # an `async def` without `await`, whose coroutine `runner.send` finishes in one step
        runner.run(runner.send, cell._actor.receive(cell))
        return True
    result = runner.run(cell._actor.receive, cell)  # a plain `def`
    if result is not None and is_awaitable(result):
        raise returned_awaitable(cell._actor, result)
    return True


async def start_on_worker(cell: LifecycleCell) -> None:
    try:
        if cell._actor is None:
            cell._create_actor()
        await _run_lifecycle_turn(cell, STARTED)
    except BaseException as error:
        if isinstance(error, GeneratorExit) and not is_failure(error):
            raise
        start_failed(cell, error)
    else:
        mark_started(cell)


def mark_started(cell: LifecycleCell) -> None:
    cell._status &= ~(UNSTARTED | SUSPENDED)  # inlined `_enter(Phase.ACTIVE)`: every activation comes here
    cell._on_cell_started()


def start_failed(cell: LifecycleCell, error: BaseException) -> None:
    cell._message = STARTED
    cell._failed(error)


async def run_teardown_turn(cell: LifecycleCell, message: Lifecycle) -> None:
    """Run Stopping, Stopped or Restarting. An exception is only logged, so that it cannot prevent the stop."""
    if cell._actor is None:
        return
    try:
        await _run_lifecycle_turn(cell, message)
    except BaseException as error:
        if isinstance(error, GeneratorExit) and not is_failure(error):
            raise  # Python is closing this coroutine, which must not continue
        _report_teardown_error(cell, message, error)


async def _run_lifecycle_turn(cell: LifecycleCell, message: Lifecycle) -> None:
    """Call the actor's handler with a lifecycle message, such as Started, and await it if it can wait.

    A handler without `await` is run to its end with `system.in_turn` set, as it is for ordinary messages. The
    messages that it sends are then queued, instead of running their receivers in the middle of this handler.
    """
    if cell.props.messages_only:
        return
    system = cell._system
    cell._message = message
    cell._sender = cell._headers = None
    if cell._mailbox_turn is not None:  # one lifecycle step can run several turns
        cell._close_mailbox_turn()
    was_in_turn = system.in_turn
    system.in_turn = not cell._status & MAY_WAIT  # the status bits give the handler's type
    try:
        result = cell._actor.receive(cell)
        if result is not None and cell._status & ASYNC:  # an `async def` without `await`
            result = step_to_end(result)
    finally:
        system.in_turn = was_in_turn
    if result is not None and is_awaitable(result):
        if not cell._status & MAY_WAIT:  # a plain `def` has returned a coroutine or a future
            raise returned_awaitable(cell._actor, result)
        await result


def _report_teardown_error(cell: LifecycleCell, message: Lifecycle, error: BaseException) -> None:
    """Log the error of a Stopping, Stopped or Restarting turn once. An exit by signal still ends the process."""
    event, about = "actor failed while stopping", {"actor": cell.describe()}
    is_logged_as_bug = cell._system.summary.report_bug(event, about, error)
    if is_logged_as_bug:
        return
    workers = cell._system.workers
    is_cancelled_by_system = isinstance(error, asyncio.CancelledError) and workers.cancels(asyncio.current_task())
    write = _log.debug if is_cancelled_by_system else _log.warning  # the canceller has logged the reason
    write(event, **about, message=repr_of(message), error=repr_of(error))
    schedule_exit_if_signal(cell, error)


def schedule_exit_if_signal(cell: LifecycleCell, error: BaseException) -> None:
    """Raise a signal's KeyboardInterrupt or SystemExit in the event loop, so that the process exits."""
    if is_exit_by_signal(error):
        cell._system.loop.call_soon(_raise, error)


def _raise(error: BaseException) -> None:
    raise error
