"""OutboxCapacity: limits the jobs that are stored with one grain, so that a faulty grain cannot fill the database.

Failed jobs stay until an operator removes them, so they accumulate even in a healthy application. They count only
towards a second, higher limit.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.errors import OverloadedError
from dbgrains.jobs.queue.store import FullReminderStore

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem

PENDING_MAX: Final = 10_000
"""Jobs and reminders per grain that have not failed."""

STORED_MAX: Final = 100_000
"""Jobs and reminders per grain, including the failed ones."""

JOBS_PER_COUNT: Final = 500
"""One in this many new jobs counts the stored ones, so the limits can be exceeded slightly."""

CACHE_S: Final = 60.0
"""Maximum age of a count of failed jobs that admits a job."""

RECOUNT_S: Final = 1.0
"""Maximum age of a count of failed jobs that rejects a job."""

_REMEDY: Final = "`dbgrains jobs --failed` lists failed jobs; use --retry-failed, or remove them with --give-up-failed"


class _FailedCount(NamedTuple):
    failed: int
    counted_at: float


class OutboxCapacity:
    """Checks the limits for the jobs that one member stores."""

    def __init__(self, system: ActorSystem, store: FullReminderStore) -> None:
        self._system, self._store = system, store
        self._full: set[str] = set()
        """Grains whose latest job was rejected."""
        self._cache: dict[str, _FailedCount] = {}
        self._counting = asyncio.Lock()

    async def check(self, grain: str) -> None:
        """Raise OverloadedError if too many jobs are stored with a grain.

        Counting them takes time. So only a sample of calls counts, and every call after one that found too many.
        """
        if grain not in self._full and self._system.random.random() * JOBS_PER_COUNT >= 1:
            return
        stored = await self._store.count(grain)
        if stored >= STORED_MAX:
            self._full.add(grain)
            raise OverloadedError(
                f"outbox of {grain}: {stored:,} jobs are pending or have failed, and the limit is {STORED_MAX:,}. "
                f"This job was not stored. {_REMEDY}"
            )
        if stored >= PENDING_MAX and (pending := await self._count_pending(grain, stored)) >= PENDING_MAX:
            self._full.add(grain)
            raise OverloadedError(
                f"outbox of {grain}: {pending:,} jobs are pending, and the limit is {PENDING_MAX:,}. This job was not "
                "stored. `dbgrains reminders` shows why the others fail"
            )
        self._full.discard(grain)

    async def _count_pending(self, grain: str, stored: int) -> int:
        """Subtract the failed jobs from `stored`, and warn of them. Their count is cached, because it takes a scan."""
        async with self._counting:  # concurrent jobs share one scan
            now = self._system.now()
            self._cache = {name: one for name, one in self._cache.items() if now - one.counted_at < CACHE_S}
            cached = self._cache.get(grain)
            if cached is not None and (stored - cached.failed < PENDING_MAX or now - cached.counted_at < RECOUNT_S):
                return stored - cached.failed
            failed = await self._store._count_failed(grain)
            self._cache[grain] = _FailedCount(failed, self._system.now())
        if failed:
            self._system.summary.warning(
                "failed jobs are filling an outbox, which rejects new jobs at its limit",
                {"grain": grain, "failed": failed},
                limit=STORED_MAX,
                help=_REMEDY,
            )
        return stored - failed
