"""Decides when a member warns of a limit, and how many grains of each kind it evicts. There is no I/O here.

Python keeps the memory that it frees, and a pause is known only after the next full collection. A member that evicted
until those measures fell would therefore evict everything. `Ceiling` stops the growth of a kind instead. The number of
activations is exact, so `ActivationSlots` can wait until a call has been rejected, which its caller retries.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Final

from dbgrains.core.cluster.garbage_collection.rules import WARN_FRACTION

KEPT_PER_KIND: Final = 1_000
"""Eviction leaves a kind this many grains on each member, to spare singletons and small applications."""

KEPT_AT_LAST: Final = 100
"""A growing kind keeps only this many once half of the memory reserve is used. Large grains would kill the member."""

NEAR_FRACTION: Final = 0.8
"""A member warns at this fraction of its memory limit or of `activations_max`."""

FAR_FRACTION: Final = 0.25
FAR_CHECK_DELAY_S: Final = 2.0

RESERVE_FRACTION: Final = 0.05
"""The part of those limits that eviction keeps free, for calls in flight and for the growth between two checks."""

RESERVE_MIN_BYTES: Final = 20 * 2**20
RESERVE_MAX_BYTES: Final = 512 * 2**20
RESERVE_MAX_ACTIVATIONS: Final = 5_000

PAUSE_FULL_FRACTION: Final = 0.5
"""Of the tolerated pause. The heap grows by a quarter between two full collections, and fragmentation slows them."""

SHRINK_MAX: Final = 0.5
"""A ceiling has fallen by this fraction when the whole reserve is used."""

EVICTIONS_PER_NEW_GRAIN: Final = 2
"""The pace at which a kind shrinks to its ceiling."""

OWN_KIND_FROM_RESERVE: Final = 0.5
"""Reserve usage from which a new grain replaces one of its own kind, because others may be much smaller."""

UNFREED_FRACTION: Final = 0.02
"""Evicted grains that are still in memory are worth a full collection once they are this fraction of their kind."""


@dataclass(frozen=True, slots=True)
class Pressure:
    """How much of one limit is used. All numbers are fractions of that limit."""

    limit: str
    used: float
    near_at: float
    full_at: float

    @property
    def is_near(self) -> bool:
        return self.used >= self.near_at

    @property
    def reserve_used(self) -> float:
        """0 where eviction starts, and 1 at the limit. Negative while there is room."""
        return min(1.0, (self.used - self.full_at) / (1 - self.full_at))


def memory_pressure(used_bytes: int, limit_bytes: int) -> Pressure:
    """`used_bytes` includes all processes under the limit, so workers that share it stop growing together."""
    reserve_bytes = min(max(RESERVE_FRACTION * limit_bytes, RESERVE_MIN_BYTES), RESERVE_MAX_BYTES)
    full_at = max(1 - reserve_bytes / limit_bytes, (1 + NEAR_FRACTION) / 2)  # even a tiny container warns first
    return Pressure("memory", used_bytes / limit_bytes, NEAR_FRACTION, full_at)


def pause_pressure(pause_s: float, tolerated_s: float) -> Pressure:
    return Pressure("garbage collection pause", pause_s / tolerated_s, WARN_FRACTION, PAUSE_FULL_FRACTION)


def activation_pressure(count: int, count_max: int) -> Pressure:
    reserve = min(RESERVE_FRACTION, RESERVE_MAX_ACTIVATIONS / count_max)
    return Pressure("activations_max", count / count_max, NEAR_FRACTION, 1 - reserve)


def check_delay_s(pressures: Iterable[Pressure]) -> float:
    """A check reads several files, so a member that is far from all its limits checks less often."""
    return FAR_CHECK_DELAY_S if all(pressure.used < FAR_FRACTION for pressure in pressures) else 0.0


@dataclass(frozen=True, slots=True)
class KindSize:
    """The grains of one kind on one member."""

    active: int
    evicted: int = 0

    @property
    def demand(self) -> int:
        """A kind is *growing* while this rises. Evictions leave it unchanged, and other deactivations lower it."""
        return self.active + self.evicted

    @property
    def evictable(self) -> int:
        return max(0, self.active - KEPT_PER_KIND)

    def evictable_while_growing(self, pressure: Pressure) -> int:
        is_last_chance = pressure.limit == "memory" and pressure.reserve_used >= OWN_KIND_FROM_RESERVE
        return max(self.evictable, self.active - KEPT_AT_LAST) if is_last_chance else self.evictable


class Ceiling:
    """Holds one kind at the size that it had when the member became full. New grains reuse the memory of evicted ones.

    If usage rises regardless, as with fragmentation or larger states, the ceiling falls in proportion.
    """

    def __init__(self) -> None:
        self._active_when_full: int | None = None
        self._peak_demand = 0
        self.has_grown = False
        """True if the kind has grown since the member became full. Its grains may then be evicted for other kinds."""

    def update(self, size: KindSize, reserve_used: float) -> int:
        """Record a check, and return the number of grains to evict. That is 0 unless the kind has grown while full."""
        if reserve_used < 0:
            self._active_when_full = None
            self.has_grown &= reserve_used > -1  # usage wavers around the threshold, so that alone ends nothing
            return 0
        if self._active_when_full is None:
            self._active_when_full, self._peak_demand = size.active, size.demand
        growth = max(0, size.demand - self._peak_demand)
        self._peak_demand += growth
        self.has_grown |= growth > 0
        ceiling = ceil(self._active_when_full * (1 - SHRINK_MAX * reserve_used))
        return max(0, min(size.active - ceiling, EVICTIONS_PER_NEW_GRAIN * growth))

    def cede_to(self, other: Ceiling) -> None:
        """Record that a grain of this kind was evicted for one of the `other` kind, which now uses its memory."""
        if self._active_when_full and other._active_when_full is not None:
            self._active_when_full -= 1
            other._active_when_full += 1

    def needs_collection(self, active: int, unfreed: int) -> bool:
        """True if the kind keeps growing in memory, because `unfreed` evicted grains are part of reference cycles."""
        is_over = self._active_when_full is not None and active + unfreed > self._active_when_full
        return is_over and unfreed >= UNFREED_FRACTION * max(active, KEPT_PER_KIND)


class ActivationSlots:
    """Keeps a reserve below `activations_max`, from the first rejected call until the member is far from the limit."""

    def __init__(self) -> None:
        self._has_overflowed = False
        self._demand_with_room: dict[str, int] = {}
        """By kind, at the last check that was not near the limit."""

    def update(
        self, sizes: Mapping[str, KindSize], count: int, count_max: int, *, has_rejected: bool
    ) -> dict[str, int]:
        """Record a check, and return the evictions by kind. Kinds contribute in proportion to their growth."""
        pressure = activation_pressure(count, count_max)
        self._has_overflowed = pressure.is_near and (self._has_overflowed or has_rejected)
        if not pressure.is_near:
            self._demand_with_room = {kind: size.demand for kind, size in sizes.items()}
        surplus = count - round(pressure.full_at * count_max)
        if not self._has_overflowed or surplus <= 0:
            return {}
        growths = {
            kind: growth
            for kind, size in sizes.items()
            if size.evictable and (growth := size.demand - self._demand_with_room.get(kind, 0)) > 0
        }
        total = sum(growths.values())
        return {kind: min(ceil(surplus * growth / total), sizes[kind].evictable) for kind, growth in growths.items()}
