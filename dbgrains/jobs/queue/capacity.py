"""OutboxCapacity: limits the jobs that are stored with one grain, so that a faulty grain cannot fill the database.

A receiver may have no more of a grain's entries than are still free. So a dead one gets half, the next one a quarter,
and the rest stays for healthy receivers. Failed jobs count, and reminders count as jobs for the grain itself.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Final

from dbgrains.errors import OverloadedError
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.jobs.queue.store import FullReminderStore

STORED_MAX: Final = 100_000

JOBS_PER_COUNT: Final = 500
FIRST_COUNT: Final = 32
"""Only a sample of new jobs counts the stored ones. One is early, or each restart would admit hundreds too many."""

GRAINS_TRACKED: Final = 10_000
RECEIVERS_TRACKED: Final = 100
SCAN_FRESH_S: Final = 60.0

_REMEDY: Final = "`dbgrains jobs` shows why they stay. For failed ones, use --retry-failed or --give-up-failed"


@dataclass(slots=True)
class _Backlog:
    """The entries of a grain that is at least half full. Only `free` is cheap to update."""

    by_receiver: Counter[str]
    scanned_at: float
    free_at_scan: int
    free: int


class OutboxCapacity:
    def __init__(self, system: ActorSystem, store: FullReminderStore) -> None:
        self._system, self._store = system, store
        self._new_jobs = Counter[str]()
        self._backlogs: dict[str, _Backlog] = {}
        self._scanning = asyncio.Lock()

    async def check(self, grain: str, receiver: str) -> None:
        """Raise OverloadedError if `grain` stores too many jobs for `receiver`."""
        if len(self._new_jobs) > GRAINS_TRACKED:
            self._new_jobs.clear()
        self._new_jobs[grain] = number = self._new_jobs.get(grain, 0) + 1
        known = self._backlogs.get(grain)
        was_full = known is not None and known.by_receiver[receiver] >= known.free
        if not was_full and number != FIRST_COUNT and self._system.random.random() * JOBS_PER_COUNT >= 1:
            return
        free = max(0, STORED_MAX - await self._store.count(grain))
        if 2 * free > STORED_MAX:
            self._backlogs.pop(grain, None)
        elif (stored := (await self._backlog_of(grain, free)).by_receiver[receiver]) >= free:
            raise OverloadedError(
                f"outbox of {grain}: {stored:,} jobs for {receiver} are pending or have failed, and only {free:,} of "
                f"{STORED_MAX:,} are free. This job was not stored. {_REMEDY}"
            )

    async def _backlog_of(self, grain: str, free: int) -> _Backlog:
        """Scan the grain's entries, unless a recent scan has found about as many."""
        async with self._scanning:  # concurrent jobs share one scan
            known, now = self._backlogs.get(grain), self._system.now()
            if known is None or now - known.scanned_at > SCAN_FRESH_S or abs(free - known.free_at_scan) > free / 8:
                largest = (await self._store._count_by_receiver(grain)).most_common(RECEIVERS_TRACKED)
                known = self._backlogs[grain] = _Backlog(Counter(dict(largest)), self._system.now(), free, free)
                about = {"grain": grain, "free": free}
                self._system.summary.warning("an outbox is over half full", about, help=_REMEDY)
            known.free = free
            return known
