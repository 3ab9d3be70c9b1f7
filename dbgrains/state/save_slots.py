"""SaveSlots: the limit on concurrent write-behind saves, and what their outcomes show about the database."""

from collections import deque
from collections.abc import Callable
from typing import Final

SLOTS_MIN: Final = 256
SLOTS_MAX: Final = 2_048

FAST_S: Final = 0.1
"""A faster save adds a slot, and a slower one removes one. A longer queue would approach the storage timeout."""

RETRY_S: Final = 1.0
"""The delay before a failed save is retried. It keeps its slot until then, so an outage costs little CPU."""

OUTAGE_FAILURES: Final = 16
"""This many failures within `RETRY_S` are an outage. Fewer may be the fault of single grains."""

STALL_S: Final = 2.0
"""A save that takes longer is an outage too."""


class SaveSlots:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._limit = SLOTS_MIN
        self._taken_at: dict[object, float] = {}
        self._failed_at: deque[float] = deque()
        self.saved_count = 0

    @property
    def free_count(self) -> int:
        return self._limit - len(self._taken_at) - self._count_recent_failures()

    @property
    def has_outage(self) -> bool:
        now = self._now()
        oldest = next(iter(self._taken_at.values()), now)
        return now - oldest > STALL_S or self._count_recent_failures() >= OUTAGE_FAILURES

    def take(self, grain: object) -> None:
        """Count a save, even beyond the limit."""
        self._taken_at[grain] = self._now()

    def release(self, grain: object, *, is_saved: bool) -> None:
        if (taken_at := self._taken_at.pop(grain, None)) is None:
            return
        now = self._now()
        if is_saved:
            self.saved_count += 1
            change = 1 if now - taken_at < FAST_S else -1
            self._limit = min(max(self._limit + change, SLOTS_MIN), SLOTS_MAX)
        else:
            self.record_failure()

    def record_failure(self) -> None:
        self._limit = SLOTS_MIN
        self._failed_at.append(self._now())

    def _count_recent_failures(self) -> int:
        while self._failed_at and self._failed_at[0] + RETRY_S <= self._now():
            self._failed_at.popleft()
        return len(self._failed_at)
