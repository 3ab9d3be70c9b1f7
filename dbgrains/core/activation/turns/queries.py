"""Finds the running turns of an activation, for the capabilities that must not depend on where it keeps them."""

from dbgrains.actor.cells.queries import is_in_turn
from dbgrains.core.activation.turns.turn import Turn, method_turn
from dbgrains.core.grains.method import CallMessage
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.turns.running_turns import RunningTurns


def recorded_mailbox_turn(cell: GrainCell) -> Turn | None:
    """The turn that holds the mailbox. None also if that turn has not needed a record."""
    return cell._mailbox_turn


def ensure_mailbox_turn(cell: GrainCell) -> Turn | None:
    """Return the turn that holds the mailbox, and create its record if necessary. None between turns."""
    return cell.record_mailbox_turn() if is_in_turn(cell) else None


def concurrent_turns(cell: GrainCell) -> RunningTurns | None:
    """The work in progress outside the mailbox. Unlike `cell.running_turns`, this allocates nothing."""
    return cell._running_turns


def has_interleaved_turns(cell: GrainCell) -> bool:
    return cell._running_turns is not None and bool(cell._running_turns.interleaved)


def has_interleaved_methods(cell: GrainCell) -> bool:
    """True if `@reentrant` or `@readonly` methods are running. The grains that they call may call back."""
    return cell._running_turns is not None and bool(cell._running_turns.interleaved_methods)


def has_other_turns(turn: Turn) -> bool:
    """True if another method or a stream of the activation is running."""
    cell = turn.cell
    interleaved = () if cell._running_turns is None else cell._running_turns.interleaved
    return len(interleaved) > (turn in interleaved) or cell._mailbox_turn not in (None, turn, turn.outer)


def has_suspended(turn: Turn) -> bool:
    """False if no other code can have run since this running turn began."""
    cell = turn.cell
    if turn is cell._mailbox_turn:
        return cell._system.workers.task_of(cell) is not None
    is_interleaved_method = isinstance(turn.message, CallMessage) and not turn.message.method.is_stream
    return not is_interleaved_method or cell._system.workers.task_of(turn) is not None


def method_turns(cell: GrainCell) -> list[Turn]:
    """The turns of the running methods and streams, whether they are interleaved or hold the mailbox."""
    turns = [] if cell._running_turns is None else list(cell._running_turns.interleaved)
    turn = cell._mailbox_turn
    return turns if turn is None or turn.mode is None else [*turns, turn]


def has_running_methods(cell: GrainCell) -> bool:
    """True if a method has started, or has left the mailbox and waits for conflicting turns."""
    if cell._mailbox_turn is not None and cell._mailbox_turn.mode is not None:
        return True
    turns = cell._running_turns
    return turns is not None and bool(turns.interleaved or turns.waiting_count)


def interleaved_turn(cell: GrainCell) -> Turn | None:
    """The running code's turn, if it is interleaved so that the cell's current message may be another caller's."""
    turn = method_turn(cell)
    if turn is None or turn is cell._mailbox_turn:
        return None
    # A method that came through the mailbox holds it until it first waits. Until then the message is its own.
    still_holds_mailbox = turn.caller is not None and turn.caller is cell._sender
    return None if still_holds_mailbox else turn
