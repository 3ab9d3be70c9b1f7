"""Ends an actor's paced timers ahead of its stop, so that its host can run or drop the ticks that are already due."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dbgrains.actor.cells.cell import Cell
    from dbgrains.actor.mailbox import Queued
    from dbgrains.actor.timers import PacedTimer, Timers


class DueTicks:
    """The queued and owed ticks of cancelled timers."""

    def __init__(self, timers: list[PacedTimer]) -> None:
        self._timers = timers

    def __contains__(self, item: Queued) -> bool:
        return any(timer._is_tick(item) for timer in self._timers)

    def queue_next(self) -> None:
        for timer in self._timers:
            timer._send_owed()

    def drop_with_warning(self) -> None:
        for timer in self._timers:
            timer._log_dropped(timer._drop_queued() + timer._drop_owed())


def cancel_keeping_ticks(cell: Cell) -> DueTicks | None:
    """Cancel the paced timers. Returns the due ticks of those without `skip_late`, if there are any."""
    timers = [timer for timer in _cancel(cell) if not timer._skips_late]
    return DueTicks(timers) if timers else None


def cancel_dropping_ticks(cell: Cell) -> None:
    for timer in _cancel(cell):
        timer._drop_queued()
        timer._drop_owed()


def cancel_timer_of_turn(cell: Cell) -> None:
    """If the current message is the tick of a paced timer, make it that timer's last."""
    if (timers := timers_of(cell)) is not None:
        timers._end_sender_of(cell._headers)


def timers_of(cell: Cell) -> Timers | None:
    """Unlike `context.timers`, this allocates nothing."""
    return None if cell._rare is None else cell._rare.timers


def _cancel(cell: Cell) -> tuple[PacedTimer, ...]:
    timers = timers_of(cell)
    return () if timers is None else timers._cancel_paced()
