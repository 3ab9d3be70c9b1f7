"""Candidates: chooses the grains of one kind to evict.

Keeping activations in order of use would slow every call. Instead, one scan finds the grains for many evictions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from heapq import heappush, heappushpop
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.actor.cells.queries import has_dependents, has_timers
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.lifecycle.pending_work import has_unsaved_state
from dbgrains.util.time_slice import SCANS_PER_STEP, paced

if TYPE_CHECKING:
    from dbgrains.core.activation.activation import GrainCell
    from dbgrains.core.activation.hosted_kind import HostedKind

SCANNED_PER_CANDIDATE: Final = 20

BACKOFF_PER_GRAIN_S: Final = 50e-6
"""The delay after a scan that found too few candidates. It limits futile scans to a few percent of the CPU."""


class Rank(NamedTuple):
    """The greatest is evicted first."""

    has_no_timers: bool
    negated_idle_since: float
    identity: str


def rank_of(cell: GrainCell) -> Rank:
    return Rank(not has_timers(cell), -cell.idle_since, cell.identity)


def _has_running_task(grain: object) -> bool:
    return any(isinstance(one, asyncio.Task) and not one.done() for one in getattr(grain, "__dict__", {}).values())


class Candidates:
    """The evictable grains of one kind, least recently used first. Grains with timers come after all others."""

    def __init__(self, hosted: HostedKind, pinned: Sequence[Callable[[str], bool]]) -> None:
        self._hosted = hosted
        self._pinned = pinned
        self._ranks: list[Rank] = []
        self._next_scan_at = -inf

    async def refill(self) -> None:
        if self.first() is None and self._hosted.activator.system.clock.now() >= self._next_scan_at:
            await self._scan()

    def first(self) -> GrainCell | None:
        """The next grain to evict, valid until the next `await`. Skips those that were used since the scan."""
        while self._ranks:
            cell = self._hosted.active.get(self._ranks[-1].identity)
            if cell is not None and rank_of(cell) == self._ranks[-1] and self._may_evict(cell):
                return cell
            self._ranks.pop()
        return None

    def remove_first(self) -> None:
        self._ranks.pop()

    async def _scan(self) -> None:
        cells = list(self._hosted.active.values())
        wanted = 1 + len(cells) // SCANNED_PER_CANDIDATE
        best: list[Rank] = []
        async for cell in paced(cells, SCANS_PER_STEP):
            rank = rank_of(cell)
            if len(best) < wanted:
                if self._may_evict(cell):
                    heappush(best, rank)
            elif rank > best[0] and self._may_evict(cell):
                heappushpop(best, rank)
        self._ranks = sorted(best)
        if len(best) < wanted:
            self._next_scan_at = self._hosted.activator.system.clock.now() + BACKOFF_PER_GRAIN_S * len(cells)

    def _may_evict(self, cell: GrainCell) -> bool:
        hosted = self._hosted
        return (
            cell.is_idle
            and cell.may_act  # without a valid lease, it could not save in `on_stopping`
            and cell.identity not in hosted.kind.always
            and hosted.kind.may_move(grain_in(cell))
            and not has_dependents(cell)
            and (hosted.kind.stays is False or not _has_running_task(grain_in(cell)))
            and not has_unsaved_state(cell)
            and hosted.idempotency_caches.get(cell.identity) is None  # a retry would run twice
            and not any(pins(cell.id) for pins in self._pinned)
        )
