"""Candidates: chooses the grains of one kind to evict.

Keeping activations in order of use would slow every call. Instead, one scan finds the grains for many evictions.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from heapq import heappush, heappushpop
from math import inf
from typing import Final, NamedTuple

from dbgrains.actor.cells.queries import has_timers
from dbgrains.concurrency.time_slice import SCANS_PER_STEP, paced
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.lifecycle.pending_work import has_unsaved_state
from dbgrains.core.activation.lifecycle.reasons_to_stay import reason_to_stay
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind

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
    return any(
        isinstance(attribute, asyncio.Task) and not attribute.done()
        for attribute in getattr(grain, "__dict__", {}).values()
    )


class Candidates:
    """The evictable grains of one kind, least recently used first. Grains with timers come after all others."""

    def __init__(self, hosted: HostedKind, pinned: Sequence[Callable[[str], bool]]) -> None:
        self._hosted = hosted
        self._pinned = pinned
        self._ranks: list[Rank] = []
        self._next_scan_at = -inf
        self._staying: Counter[str] = Counter()

    @property
    def reasons_to_stay(self) -> str:
        """Why the last scan passed over grains, with their numbers."""
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in self._staying.most_common())
        return reasons or "the idle ones have just been used again"

    async def refill(self) -> None:
        if self.first() is None and self._hosted.activator.system.clock.now() >= self._next_scan_at:
            await self._scan()

    def first(self) -> GrainCell | None:
        """The next grain to evict, valid until the next `await`. Skips those that were used since the scan."""
        while self._ranks:
            cell = self._hosted.active.get(self._ranks[-1].identity)
            if cell is not None and rank_of(cell) == self._ranks[-1] and self._reason_to_stay(cell) is None:
                return cell
            self._ranks.pop()
        return None

    def remove_first(self) -> None:
        self._ranks.pop()

    async def _scan(self) -> None:
        cells = list(self._hosted.active.values())
        wanted = 1 + len(cells) // SCANNED_PER_CANDIDATE
        best: list[Rank] = []
        self._staying.clear()
        async for cell in paced(cells, SCANS_PER_STEP):
            rank = rank_of(cell)
            if len(best) == wanted and rank <= best[0]:
                continue
            if (reason := self._reason_to_stay(cell)) is not None:
                self._staying[reason] += 1
            elif len(best) < wanted:
                heappush(best, rank)
            else:
                heappushpop(best, rank)
        self._ranks = sorted(best)
        if len(best) < wanted:
            self._next_scan_at = self._hosted.activator.system.clock.now() + BACKOFF_PER_GRAIN_S * len(cells)

    def _reason_to_stay(self, cell: GrainCell) -> str | None:
        hosted = self._hosted
        if (reason := reason_to_stay(cell, self._pinned)) is not None:
            return reason
        if cell.identity in hosted.kind.always:
            return "are listed in always="
        if hosted.kind.stays is not False and _has_running_task(grain_in(cell)):
            return "have a running task"
        if has_unsaved_state(cell):
            return "have a pending save_later"
        if hosted.idempotency_caches.get(cell.identity) is not None:  # a retry would run twice
            return "have idempotency keys only in memory"
        return None
