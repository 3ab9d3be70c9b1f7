"""When to postpone a garbage collection, when to thaw frozen objects, and when a pause threatens the lease."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

lazy from dbgrains.config import LeaseConfig

type Thresholds = tuple[int, int, int]

DEFAULT_THRESHOLDS: Final = (2_000, 10, 10)
"""The thresholds that CPython starts with."""

RAISED_THRESHOLD: Final = 50_021
"""The first threshold while collections are postponed. It is not round, so that it differs from an application's."""

PRODUCTIVE_FRACTION: Final = 0.25
"""A collection is productive if it frees this fraction of the number of new objects that Python collects at."""

YOUNG_SHARE: Final = 0.01
"""The share of the time that unproductive young collections should take."""

POSTPONEMENT_MAX_S: Final = 0.5

LEAKED_FRACTION: Final = 0.25
"""This many leaked grains per activation are evidence of garbage. Python's own full collections use the same ratio."""

FREED_FRACTION: Final = 0.1
"""A thaw that frees this fraction of the heap is evidence that later growth is garbage too."""

SHORT_THAW_S: Final = 0.25

AVAILABLE_FRACTION: Final = 0.25
"""Memory is low if the process cannot grow by this fraction."""

GROWTH_WITH_LEAKED_GRAINS: Final = 1.25
GROWTH_FOR_ANY_THAW: Final = 1.5
GROWTH_FOR_SHORT_THAW: Final = 2.0
GROWTH_FOR_TOLERATED_THAW: Final = 4.0

WARN_FRACTION: Final = 1 / 3
"""Of the tolerated pause. The rest allows for growth until the next full collection, and for a busier machine."""

MEASURED_FROM_ACTIVATIONS: Final = 5_000
GROWTH_BETWEEN_MEASUREMENTS: Final = 1.25


def thresholds_after(default: Thresholds, collected: int) -> Thresholds:
    """The thresholds after a collection that freed `collected` objects.

    Python collects whenever the number of objects has risen by a few hundred, which concurrent calls cause all the
    time. So an unproductive collection postpones the next one. While there is garbage, Python keeps its own pace.
    """
    young, middle, old = default
    return default if collected >= PRODUCTIVE_FRACTION * young else (RAISED_THRESHOLD, middle, old)


def postponement_s(young_durations_s: Iterable[float]) -> float:
    """The minimum time to postpone the next collection, given the durations of the latest young ones.

    The shortest one decides, so that only sustained load delays the collection of the application's garbage.
    """
    return min(POSTPONEMENT_MAX_S, min(young_durations_s) / YOUNG_SHARE)


@dataclass(frozen=True, slots=True)
class Heap:
    """The size of the process, by two measures. A measure that the platform lacks is 0."""

    blocks: float
    """Python's small allocations. The number falls as soon as objects are freed, but ignores large buffers."""
    resident_bytes: float
    """Includes large buffers, but may stay high after objects are freed."""


@dataclass(frozen=True, slots=True)
class Baseline:
    """The size that the process is expected to have without garbage: a fixed part, and a part per activation."""

    fixed: Heap
    per_activation: Heap
    activations_max: int

    @classmethod
    def of(cls, fixed: Heap, heap: Heap, activations: int) -> Baseline:
        """The baseline of a `heap` without garbage. `fixed` is the size of the process before its member started."""
        count = max(1, activations)
        blocks, resident_bytes = heap.blocks - fixed.blocks, heap.resident_bytes - fixed.resident_bytes
        return cls(fixed, Heap(max(0.0, blocks) / count, max(0.0, resident_bytes) / count), count)

    def tightened(self, heap: Heap, activations: int) -> Baseline:
        """Keep the smallest size per activation that was seen. A larger one may include garbage."""
        known, seen = self.per_activation, Baseline.of(self.fixed, heap, activations).per_activation
        smallest = Heap(min(known.blocks, seen.blocks), min(known.resident_bytes, seen.resident_bytes))
        return Baseline(self.fixed, smallest, max(self.activations_max, activations))

    def growth(self, heap: Heap, activations: int) -> float:
        """The ratio of `heap` to its expected size, by the measure that has grown more.

        The expected size is that for the most activations so far. The heap need not shrink with their number: the
        remaining grains may be the large ones, and the process may keep freed memory.
        """
        most = max(self.activations_max, activations)
        blocks = self.fixed.blocks + self.per_activation.blocks * most
        resident_bytes = self.fixed.resident_bytes + self.per_activation.resident_bytes * most
        return max(heap.blocks / max(1.0, blocks), heap.resident_bytes / max(1.0, resident_bytes))


@dataclass(frozen=True, slots=True)
class Findings:
    """What is known about the frozen objects after a collection of the others."""

    growth: float
    """See `Baseline.growth`."""
    thaw_s: float
    """The estimated CPU time of a thaw."""
    freed_fraction: float = 0.0
    """The fraction of the heap that the last thaw freed."""
    is_memory_low: bool = False


def should_thaw(found: Findings, leaked_fraction: float, lease: LeaseConfig) -> bool:
    """True if a thaw is worth its pause. `leaked_fraction` is the number of leaked grains per activation.

    Growth alone is no evidence of garbage, because state grows too. But only a thaw finds cycles that include no grain.
    So the longer the pause, the more growth it needs, and without evidence only low memory may cost the lease.
    """
    is_short = found.thaw_s <= SHORT_THAW_S
    if leaked_fraction >= LEAKED_FRACTION:
        return is_short or found.growth >= GROWTH_WITH_LEAKED_GRAINS
    if found.freed_fraction >= FREED_FRACTION or found.is_memory_low:
        return found.growth >= GROWTH_FOR_ANY_THAW
    if is_short:
        return found.growth >= GROWTH_FOR_SHORT_THAW
    return found.growth >= GROWTH_FOR_TOLERATED_THAW and found.thaw_s < tolerated_pause_s(lease)


def is_memory_low(resident_bytes: float, available_bytes: int | None) -> bool:
    """Unknown memory counts as low, or nothing would limit the garbage."""
    return available_bytes is None or available_bytes < AVAILABLE_FRACTION * resident_bytes


def freed_fraction(before: Heap, after: Heap) -> float:
    """The fraction of the heap that was freed, by the measure that has fallen more."""
    blocks, resident_bytes = before.blocks - after.blocks, before.resident_bytes - after.resident_bytes
    return max(blocks / max(1.0, before.blocks), resident_bytes / max(1.0, before.resident_bytes))


def is_renewed_within(elapsed_s: float, lease_left_s: float | None, lease: LeaseConfig) -> bool:
    """True if the lease was renewed in the last `elapsed_s`, or if there is none.

    An expired lease counts as renewed one lease duration ago, so a database outage delays a thaw only that long.
    """
    return lease_left_s is None or lease.ttl_s - lease.margin_s - lease_left_s <= elapsed_s


def tolerated_pause_s(lease: LeaseConfig) -> float:
    """The longest pause that does not let the lease expire, even if it starts just before a renewal."""
    return lease.ttl_s - lease.margin_s - lease.renew_interval_s


def threatens_lease(pause_s: float, lease: LeaseConfig) -> bool:
    """True if such a pause deserves a warning. The short leases of tests are exempt."""
    return not lease.tight and pause_s >= WARN_FRACTION * tolerated_pause_s(lease)


def should_measure_pause(last_pause_s: float, activations_then: int, activations: int, lease: LeaseConfig) -> bool:
    """True if the member has outgrown its last full collection, and the next one may threaten the lease.

    While collections are postponed, the heap can triple between two full ones. A harmless pause would then be followed
    by one that costs the lease. `activations_then` is 0 before the first.
    """
    if activations < max(MEASURED_FROM_ACTIVATIONS, GROWTH_BETWEEN_MEASUREMENTS * activations_then):
        return False
    return not activations_then or threatens_lease(last_pause_s * activations / activations_then, lease)


def is_caused_by_collection(blocked_s: float, collecting_s: float) -> bool:
    """True if collections took most of a stall. The grain whose allocation started one is then not to blame."""
    return collecting_s > blocked_s / 2
