"""Takes a cell out of the ready queue without running its messages, for backpressure. A new message schedules it."""

from dbgrains.actor.cells.status import BLOCKED, BUSY, ENDED, HELD, SCHEDULED, SYSTEM
lazy from dbgrains.actor.cells.turns import TurnCell


def can_hold(cell: TurnCell) -> bool:
    """True if a hold would delay nothing but the messages in the mailbox."""
    return not cell._status & (SYSTEM | BLOCKED) and (cell._rare is None or not cell._rare.urgent)


def hold(cell: TurnCell) -> None:
    """Call this instead of running a cell that a worker has taken from the ready queue."""
    cell._status = cell._status & ~SCHEDULED | HELD


def reschedule(cell: TurnCell) -> None:
    """Return a held cell to the ready queue. It stays marked until `clear_mark`."""
    if not cell._status & (BUSY | ENDED):
        cell._schedule()


def clear_mark(cell: TurnCell) -> bool:
    """Forget that the cell was held. Returns whether it was."""
    was_held = cell._status & HELD != 0
    cell._status &= ~HELD
    return was_held
