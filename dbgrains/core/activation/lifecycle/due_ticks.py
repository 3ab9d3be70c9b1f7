"""Ends the recurring timers of a grain that is being deactivated. `last_ticks.py` runs the ticks that are left."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.actor.cells.status import RUNNING

if TYPE_CHECKING:
    from dbgrains.actor.timers import PacedTimer
    from dbgrains.core.activation.activation import GrainCell


def end_timer_of_tick(cell: GrainCell) -> None:
    """A tick that deactivates its grain is its timer's last. Each late tick would repeat its final work."""
    timers = None if cell._rare is None else cell._rare.timers
    if timers is not None and cell._status & RUNNING and cell.current_turn() is cell._mailbox_turn:
        timers._end_sender_of(cell._headers)


def deactivate_deleted(cell: GrainCell) -> None:
    """Deactivate a grain whose data was deleted. Its due ticks are dropped, as they could bring it back."""
    for timer in cancel_paced_timers(cell):
        timer._drop_queued()
        timer._drop_owed()
    cell.deactivate()


def cancel_paced_timers(cell: GrainCell) -> tuple[PacedTimer, ...]:
    """Cancel the grain's recurring timers to itself, and return those that still have due ticks."""
    return () if cell._rare is None or cell._rare.timers is None else cell._rare.timers._cancel_paced()
