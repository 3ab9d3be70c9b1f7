"""The order in which a leaving member stops its grains: those that have the most to lose go first."""

import asyncio
from collections import deque
from collections.abc import Sequence

from dbgrains.concurrency.time_slice import SCANS_PER_STEP, TURNS_PER_STEP
from dbgrains.core.activation.lifecycle.pending_work import has_stopping_hook, has_unsaved_state
lazy from dbgrains.core.activation.activation import GrainCell


class DrainQueue:
    """The active grains that a drain has not yet asked to stop. They keep serving calls, so the order can get stale."""

    def __init__(self) -> None:
        self._unsaved: deque[GrainCell] = deque()
        self._with_work: deque[GrainCell] = deque()
        """Grains that are busy, or may run code of their own before they stop."""
        self._idle: deque[GrainCell] = deque()
        self._with_cleanup: deque[GrainCell] = deque()
        """Idle grains that could not stop inline, for example because of a timer or `on_stopped`."""

    def __bool__(self) -> bool:
        return bool(self.has_urgent or self._idle or self._with_cleanup)

    @property
    def has_urgent(self) -> bool:
        """True if a grain is queued that would lose something if it were cut off."""
        return bool(self._unsaved or self._with_work)

    @property
    def has_idle(self) -> bool:
        return bool(self._idle)

    async def fill(self, cells: Sequence[GrainCell]) -> list[GrainCell]:
        """Replace the queue's contents with `cells`, and return the busy ones among them."""
        for group in (self._unsaved, self._with_work, self._idle, self._with_cleanup):
            group.clear()
        busy: list[GrainCell] = []
        for start in range(0, len(cells), SCANS_PER_STEP):
            if start:
                await asyncio.sleep(0)
            for cell in cells[start : start + SCANS_PER_STEP]:
                is_idle = cell.is_idle
                if not is_idle:
                    busy.append(cell)
                if has_unsaved_state(cell):
                    self._unsaved.append(cell)
                elif not is_idle or _may_have_hook(cell):
                    self._with_work.append(cell)
                else:
                    self._idle.append(cell)
        return busy

    def take(self, count: int) -> list[GrainCell]:
        """Remove up to `count` grains that need a turn to stop, the most urgent first."""
        taken: list[GrainCell] = []
        for group in (self._unsaved, self._with_work, self._with_cleanup):
            while group and len(taken) < count:
                taken.append(group.popleft())
        return taken

    def stop_idle_batch(self) -> None:
        """Stop a batch of idle grains inline. Those that need a turn after all stay queued."""
        for _ in range(min(len(self._idle), TURNS_PER_STEP)):
            cell = self._idle.popleft()
            if cell.is_stopped or cell.try_stop_inline():
                continue
            if has_unsaved_state(cell):
                self._unsaved.append(cell)
            elif cell.is_idle:
                self._with_cleanup.append(cell)
            else:
                self._with_work.append(cell)


def has_nothing_to_lose(cell: GrainCell) -> bool:
    """True if no data, call or `on_stopping` hook is lost when the grain is cut off."""
    return cell.is_idle and not (has_unsaved_state(cell) or _may_have_hook(cell) or cell.has_pending_replies)


def _may_have_hook(cell: GrainCell) -> bool:
    """A plain actor, which has no contract, gets `Stopping` as a message. Built-in kinds flush their queues then."""
    kind = cell.hosted.kind
    return kind.contract is None or kind.drains_itself or has_stopping_hook(cell)
