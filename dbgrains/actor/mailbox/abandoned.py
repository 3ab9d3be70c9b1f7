"""Purges timed-out and cancelled requests from the mailboxes of busy actors.

A turn can take minutes, or hang. The requests behind it would hold memory and mailbox capacity long after their callers
have gone, so backlogged mailboxes are scanned periodically until they are empty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from dbgrains.actor.scheduler.budget import Slices

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem
    from dbgrains.actor.turns import TurnCell

CROWDED: Final = 2
"""The mailbox length at which scanning starts."""

INTERVAL_S: Final = 0.5

SCAN_LENGTH_MAX: Final = 10_000
"""The longest mailbox to scan, which takes a few milliseconds. In a longer one, requests are dropped when popped."""


class MailboxPurger:
    """Scans the backlogged mailboxes of one actor system."""

    __slots__ = ("_cells", "_slices", "_system", "_timer")

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._slices = Slices(system)
        self._cells: dict[TurnCell, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, cell: TurnCell) -> None:
        """Scan the mailbox of `cell` periodically until it is empty."""
        self._cells[cell] = None
        if self._timer is None:
            self._timer = self._system.loop.call_later(INTERVAL_S, self._begin)

    def _begin(self) -> None:
        self._slices.spread(self._scan())

    def _scan(self) -> Iterator[None]:
        cells, self._cells = self._cells, {}
        self._timer = None
        for cell in cells:
            if cell.box is not None and len(cell.box) <= SCAN_LENGTH_MAX:
                cell.purge_abandoned()
            if cell.box:
                self.watch(cell)
            yield
