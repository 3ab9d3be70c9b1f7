"""MailboxPurger: messages whose callers have given up leave the mailboxes of busy actors.

A turn may take minutes, or never end. Callers don't wait that long, and most of them have gone when their turn comes.
What they sent would stay in memory until then, and take the room of others. So mailboxes in which messages pile up are
looked through again and again until they are empty.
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
"""Messages that a mailbox has when this begins."""

INTERVAL_S: Final = 0.5

LOOKED_AT_MAX: Final = 10_000
"""Messages that are looked at in one step of the event loop, some milliseconds. A longer mailbox is left alone: its
messages are refused when their turns come.
"""


class MailboxPurger:
    """The crowded mailboxes of one actor system."""

    __slots__ = ("_cells", "_slices", "_system", "_timer")

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._slices = Slices(system)
        self._cells: dict[TurnCell, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, cell: TurnCell) -> None:
        """Look through the mailbox of `cell` until it is empty."""
        self._cells[cell] = None
        if self._timer is None:
            self._timer = self._system.loop.call_later(INTERVAL_S, self._begin)

    def _begin(self) -> None:
        self._slices.spread(self._look())

    def _look(self) -> Iterator[None]:
        cells, self._cells = self._cells, {}
        self._timer = None
        for cell in cells:
            if cell.box is not None and len(cell.box) <= LOOKED_AT_MAX:
                cell.purge_abandoned()
            if cell.box:
                self.watch(cell)
            yield
