"""Backpressure for `save_later`: while a member's saves are behind, outside calls to their kinds wait for their turns.

The calls stay in their mailboxes, so their order, limits and timeouts are the usual ones. Only the grain is *held*: it
leaves the ready queue without a turn. Any new message schedules it again, and it then runs if that message may not
wait. So no nested call or hook waits behind a held call. `state/write_behind` decides when to hold and to release.

A `@readonly` call adds no save, so it holds no grain. But calls start in order, and if it released the calls ahead of
it, polling would turn backpressure off. So a grain that has both kinds of calls stays held, and is released sooner.
"""

from collections import OrderedDict
from typing import Final

from dbgrains.actor.process import Headers, is_abandoned
from dbgrains.actor.scheduler import holding
from dbgrains.core.activation.turns.call_chain import calls_in
from dbgrains.core.activation.turns.queries import has_interleaved_methods
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.core.overload.shedding import QueueGauge, is_sheddable
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.activation import GrainCell

CALLS_MAX: Final = 32
"""A grain with more queued calls runs them, because together they cause only one save."""


class HeldGrains:
    def __init__(self, system: ActorSystem) -> None:
        self._load = system._load
        self._now = system.now
        self._is_holding = False
        self._cells: OrderedDict[GrainCell, None] = OrderedDict()
        self._cells_with_reads: OrderedDict[GrainCell, None] = OrderedDict()
        """A subset of `_cells`. It gets only every second release, so that other grains cannot starve."""
        self._calling_kinds: set[str] = set()
        self._released_count = 0
        self.gauge = QueueGauge(lambda: (len(self._cells), self._released_count))

    def covers(self, cell: GrainCell, message: object) -> bool:
        return self._covers_kind(cell) and not _is_read(message)

    def _covers_kind(self, cell: GrainCell) -> bool:
        return self._is_holding and (bool(cell.hosted.states_saved_later) or cell.hosted.name in self._calling_kinds)

    def record_change(self, headers: Headers) -> None:
        """Called for a `save_later` while calls are held. A nested call cannot wait, so hold the kind that began it."""
        if calls := calls_in(headers):
            self._calling_kinds.add(calls[0].partition("/")[0])

    def set_holding(self, is_holding: bool) -> None:
        """Call this periodically, because it also measures how long grains wait."""
        self.gauge.sample(self._now())
        if is_holding != self._is_holding:
            self._is_holding = self._load.holds_calls = is_holding
            self._calling_kinds.clear()
            self.release(len(self._cells))

    def try_hold(self, cell: GrainCell) -> bool:
        """Called when a worker takes `cell` from the ready queue. True means that it must not run."""
        was_released = holding.clear_mark(cell) and cell not in self._cells
        may_wait = not was_released and self._covers_kind(cell) and _has_only_outside_calls(cell)
        calls = self._awaited_calls(cell) if may_wait else []
        if all(map(_is_read, calls)):
            self._remove(cell)
            return False
        holding.hold(cell)
        self._cells[cell] = None
        if any(map(_is_read, calls)):
            self._cells_with_reads[cell] = None
        return True

    def _awaited_calls(self, cell: GrainCell) -> list[object]:
        now = self._now()
        return [call for call, sender, _, deadline in cell.box or () if not is_abandoned(sender, deadline, now)]

    def release(self, count: int) -> None:
        """Let the first `count` grains run. Those whose callers have all timed out do not count."""
        while self._cells and count > 0:
            prefers_reads = self._cells_with_reads and self._released_count % 2
            cell = next(iter(self._cells_with_reads if prefers_reads else self._cells))
            self._remove(cell)
            if self._awaited_calls(cell):
                count -= 1
                self._released_count += 1
            holding.reschedule(cell)

    def _remove(self, cell: GrainCell) -> None:
        self._cells.pop(cell, None)
        self._cells_with_reads.pop(cell, None)


def _is_read(message: object) -> bool:
    return isinstance(message, CallMessage) and message.method.mode is TurnMode.SHARED


def _has_reentrant_methods(cell: GrainCell) -> bool:
    """True if a running method may be waiting for a queued call, as a long poll does."""
    return has_interleaved_methods(cell) and any(
        turn.mode is not TurnMode.SHARED for turn in cell.running_turns.interleaved_methods
    )


def _has_only_outside_calls(cell: GrainCell) -> bool:
    if not holding.can_hold(cell) or cell.hosted.active.get(cell.identity) is not cell:
        return False
    if _has_reentrant_methods(cell) or not cell.box or len(cell.box) > CALLS_MAX or cell.is_full:
        return False
    return all(
        isinstance(call, CallMessage) and is_sheddable(call.method, sender, headers)
        for call, sender, headers, _ in cell.box
    )
