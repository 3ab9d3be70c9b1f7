"""WatchedKind: how one kind has grown on a member, and whether it has grains to spare."""

from collections.abc import Sequence

from dbgrains.extensions.eviction import rules
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.extensions.eviction.candidates import Candidates
lazy from dbgrains.extensions.eviction.usage import Limit, Usage


class WatchedKind:
    def __init__(self, hosted: HostedKind, candidates: Candidates) -> None:
        self.hosted = hosted
        self.candidates = candidates
        self.has_grown = False
        """True if the kind has grown on the full member. Its grains may then be evicted for those of other kinds."""
        self._kept = rules.KEPT_PER_KIND
        self._size_with_room: dict[Limit, int] = {}
        self._peak_size = 0

    @property
    def active(self) -> int:
        return len(self.hosted.active)

    @property
    def has_surplus(self) -> bool:
        return self.active > self._kept

    @property
    def _size(self) -> int:
        """Includes evicted grains, so that evictions do not hide growth. Other deactivations lower it."""
        return self.active + self.hosted.evicted_count

    def record_room(self, limit: Limit) -> None:
        self._size_with_room[limit] = self._size

    def growth_near(self, limit: Limit) -> int:
        """The growth since the last check that was not near `limit`."""
        return self._size - self._size_with_room.get(limit, 0)

    def take_new(self) -> int:
        """Raise the kind's peak to its size, and return by how much. Grains that only come and go are not new."""
        new = max(0, self._size - self._peak_size)
        self._peak_size += new
        return new

    def record(self, measured: Sequence[Usage], plan: rules.Plan | None, *, is_growing: bool) -> None:
        """Record the outcome of a check."""
        if plan is not None or any(usage.is_full for usage in measured):
            self.has_grown |= is_growing
            if is_growing and plan is not None and plan.is_urgent:
                self._kept = rules.KEPT_AT_LAST
            return
        self._peak_size = self._size
        if not any(usage.is_near for usage in measured):
            self.has_grown, self._kept = False, rules.KEPT_PER_KIND

    def why_none_is_evictable(self) -> str:
        if self.has_surplus:
            return f"none can be evicted: {self.candidates.reasons_to_stay}"
        if self._kept == rules.KEPT_AT_LAST:
            return f"a kind keeps its last {self._kept:,}"
        return f"a kind keeps up to {self._kept:,} until memory is about to run out"
