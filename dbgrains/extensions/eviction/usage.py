"""Usage: how much of one limit a member uses, and from where it warns and evicts."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from dbgrains.core.cluster.garbage_collection.rules import WARN_FRACTION

MB: Final = 2**20

NEAR_FRACTION: Final = 0.8
"""A member warns at this fraction of its memory limit or of `activations_max`."""

MEMORY_GOAL_FRACTION: Final = 0.85
"""What a member that keeps evicting aims for. The rest is for bursts of large calls."""

RESERVE_FRACTION: Final = 0.05
"""A member is full when this fraction is left, for calls in flight and for the growth between two checks."""

RESERVE_MIN_BYTES: Final = 20 * MB
RESERVE_MAX_BYTES: Final = 512 * MB
RESERVE_MAX_ACTIVATIONS: Final = 5_000

PAUSE_FULL_FRACTION: Final = 0.5
"""Of the tolerated pause. The heap grows by a quarter between two full collections, and fragmentation slows them."""


class Limit(StrEnum):
    MEMORY = "memory"
    PAUSE = "garbage collection pause"
    ACTIVATIONS = "activations_max"


@dataclass(frozen=True, slots=True)
class Usage:
    """All numbers are fractions of the limit."""

    limit: Limit
    used: float
    near_at: float
    full_at: float
    goal: float
    """Eviction never aims for less."""
    amount: str
    """The measurement in its own unit, for operators."""

    @property
    def is_near(self) -> bool:
        return self.used >= self.near_at

    @property
    def is_full(self) -> bool:
        return self.used >= self.full_at


def memory_usage(used_bytes: int, limit_bytes: int) -> Usage:
    """`used_bytes` includes all processes under the limit, so workers that share it stop growing together."""
    reserve_bytes = min(max(RESERVE_FRACTION * limit_bytes, RESERVE_MIN_BYTES), RESERVE_MAX_BYTES)
    full_at = max(1 - reserve_bytes / limit_bytes, (1 + NEAR_FRACTION) / 2)  # even a tiny container warns first
    amount = f"{used_bytes // MB:,} of {limit_bytes // MB:,} MB"
    return Usage(Limit.MEMORY, used_bytes / limit_bytes, NEAR_FRACTION, full_at, MEMORY_GOAL_FRACTION, amount)


def pause_usage(pause_s: float, tolerated_s: float) -> Usage:
    used = pause_s / tolerated_s if pause_s else 0.0  # the short leases of tests may tolerate none
    amount = f"{pause_s:.1f} of {tolerated_s:.1f} seconds"
    return Usage(Limit.PAUSE, used, WARN_FRACTION, PAUSE_FULL_FRACTION, PAUSE_FULL_FRACTION, amount)


def activation_usage(count: int, count_max: int) -> Usage:
    full_at = 1 - min(RESERVE_FRACTION, RESERVE_MAX_ACTIVATIONS / count_max)
    amount = f"{count:,} of {count_max:,} activations"
    return Usage(Limit.ACTIVATIONS, count / count_max, NEAR_FRACTION, full_at, full_at, amount)
