"""Starts calls that may interleave with the running turns of an activation. `grains/reentrancy.py` has the rules.

A call normally queues behind the turn that holds the mailbox. Two kinds of calls must not, and are checked on arrival:

- A `@reentrant` call would wait for no reason.
- A call that a running turn has caused (A calls B, B calls A) would deadlock. It interleaves if the rules allow that,
  and fails with `CallCycleError` otherwise.

Such a call gets its `Turn` immediately, so that later decisions take it into account. Its method starts in the next
iteration of the event loop, because the code that posted it may be in the middle of another turn. To keep calls in
arrival order, `@reentrant` calls that are still queued start first, and the mailbox pauses for that one iteration
(`RunningTurns.has_unstarted_method`).
"""

from typing import cast

from dbgrains.actor.cells.status import BLOCKED, MAY_WAIT, RUNNING, STOPPED, SYSTEM_TURN
from dbgrains.actor.mailbox import Queued
from dbgrains.actor.process import Headers, ReplyTo, Sender, turn_not_reached
from dbgrains.core.activation.methods.admission import cycle_error, decide
from dbgrains.core.activation.methods.failures import fenced_before_start
from dbgrains.core.activation.turns.queries import has_running_methods
from dbgrains.core.grains.context import DataRequest
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnDecision, TurnMode
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
lazy from dbgrains.core.activation.turns.turn import Turn


def try_start_reentrant(cell: GrainCell, message: CallMessage, sender: Sender, headers: Headers | None) -> bool:
    """Start a `@reentrant` call that would otherwise have to wait. Returns False if it should be queued."""
    would_wait = cell._status & RUNNING or cell.is_full
    # Parked calls are delivered to a draining grain together, and the first may deactivate it.
    if would_wait and cell._is_reachable and _may_interleave(cell) and _has_capacity(cell):
        _start_queued(cell)
        _start_soon(cell, message, sender, headers)
        return True
    cell.running_turns.has_queued_reentrant = True
    return False


def try_start_or_reject(cell: GrainCell, message: CallMessage, sender: Sender, headers: Headers | None) -> bool:
    """Start or reject a call that may belong to a running turn's call chain. Returns False if it should be queued."""
    if not _may_interleave(cell):
        return False
    match decide(cell, message.method, headers, others_wait=True):
        case TurnDecision.WAIT:
            return False
        case TurnDecision.CYCLE:
            if isinstance(sender, ReplyTo):
                sender.fail(cycle_error(cell, message.method, headers))
            return True
    if not _has_capacity(cell):
        return False  # the mailbox queues the call, or rejects it if it is full
    _start_soon(cell, message, sender, headers)
    return True


def start_queued_reentrant(cell: GrainCell) -> None:
    """Start the `@reentrant` calls that were queued before the mailbox's turn began to wait."""
    is_active = cell.hosted.active.get(cell.identity) is cell  # after `deactivate`, they go to the next activation
    if is_active and _may_interleave(cell) and _has_capacity(cell):
        _start_queued(cell)


def _may_interleave(cell: GrainCell) -> bool:
    status = cell._status
    is_idle = status <= MAY_WAIT
    if is_idle or status & (BLOCKED | SYSTEM_TURN) or cell.is_fenced():
        return False
    return has_running_methods(cell) or _is_in_on_receive(cell)


def _is_in_on_receive(cell: GrainCell) -> bool:
    return cell._mailbox_turn is not None and not isinstance(cell._message, CallMessage | DataRequest)


def _has_capacity(cell: GrainCell) -> bool:
    limit = cell.hosted.kind.mailbox_count_max or cell._activator.config.mailbox_count_max
    return cell._running_turns is None or len(cell._running_turns.interleaved_methods) < limit


def _start_queued(cell: GrainCell) -> None:
    turns, box = cell._running_turns, cell.box
    if turns is not None and turns.has_queued_reentrant and box is not None:
        taken = box.drop(_is_reentrant)
        turns.has_queued_reentrant = bool(taken)  # the freed space may have let more of them into the mailbox
        for message, sender, headers, _ in taken:
            _start_soon(cell, cast("CallMessage", message), sender, headers)


def _is_reentrant(item: Queued) -> bool:
    return isinstance(item[0], CallMessage) and item[0].method.mode is TurnMode.FREE


def _start_soon(cell: GrainCell, message: CallMessage, sender: Sender, headers: Headers | None) -> None:
    turns = cell.running_turns
    turn = turns.begin_interleaved(message, headers, message.method.mode, sender)
    turns.add_method(turn)
    turns.has_unstarted_method |= bool(cell._status & RUNNING)
    cell.system.loop.call_soon(_start, cell, turn, message)


def _start(cell: GrainCell, turn: Turn, message: CallMessage) -> None:
    """Run the method, unless the activation, its lease or the caller has gone since the call was admitted.

    In those cases, `turn.resume` ends the turn, with a rejection as the result for its caller.
    """
    sender = turn.caller
    if isinstance(sender, ReplyTo):
        sender.begins()  # the call no longer counts as queued
    if cell._status & STOPPED or cell.system.workers.is_closed:
        turn.resume(cell.rejection(), None)
    elif isinstance(sender, ReplyTo) and sender.abandoned and not sender.has_response:
        turn.resume(turn_not_reached(type(message).__name__, cell.describe()), None)
    elif cell.is_fenced():
        turn.resume(fenced_before_start(cell), None)
    else:
        turn.caller = cell._fenced_sender(sender)  # checks the lease again when the method replies
        actor = cast("WaitingGrainActor", cell.actor)  # only its methods interleave
        actor.run_interleaved(cell, turn, message)
