"""Ends the recurring timers of a grain that is being deactivated. `last_ticks.py` runs the ticks that are left."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.actor.cells.queries import is_in_turn
from dbgrains.actor.due_ticks import cancel_dropping_ticks, cancel_timer_of_turn, timers_of

if TYPE_CHECKING:
    from dbgrains.core.activation.activation import GrainCell


def end_timer_of_tick(cell: GrainCell) -> None:
    """A tick that deactivates its grain is its timer's last. Each late tick would repeat its final work."""
    if timers_of(cell) is not None and is_in_turn(cell) and cell.current_turn() is cell._mailbox_turn:
        cancel_timer_of_turn(cell)


def deactivate_deleted(cell: GrainCell) -> None:
    """Deactivate a grain whose data was deleted. Its due ticks are dropped, as they could bring it back."""
    cancel_dropping_ticks(cell)
    cell.deactivate()
