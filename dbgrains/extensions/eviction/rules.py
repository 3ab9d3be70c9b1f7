"""Decides how many grains a member evicts. There is no I/O here.

Only a *new* grain causes evictions: one that takes its kind to a higher number than before. `Pace` says how many.

1. A member starts to evict when it is full, and its usage has risen by another step.
2. Each new grain then replaces an old one, whose memory it can reuse. That stops the growth.
3. It evicts a second one while the usage moves. If that rises, replacing was not enough. If it falls, evicting helps.
4. A member that has replaced a tenth of its grains goes on below the threshold, until the usage reaches its goal or
   stops moving.
5. Once it has reached the goal, eviction is known to free memory. From then on, new grains evict as many as it takes to
   return there, because they may be much larger than the old ones.

Rule 3 keeps a member from evicting everything for a usage that cannot fall: Python returns the memory of small objects
only in whole megabytes, and something else may hold most of it.

The number of activations is exact, so `ActivationSlots` needs none of this. It waits for a rejected call.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil
from typing import Final, NamedTuple

from dbgrains.extensions.eviction.usage import Limit, Usage

KEPT_PER_KIND: Final = 1_000
"""Eviction leaves a kind this many grains on each member, to spare singletons and small applications."""

KEPT_AT_LAST: Final = 100
"""What it leaves once memory has been about to run out. Otherwise a thousand large grains would kill the member."""

STEP: Final = 0.1
"""Of the room that a full member has left. A smaller change of the usage is noise."""

URGENT_RISE: Final = 0.5
"""Memory is about to run out once this much of that room is gone."""

ROOM_MIN: Final = 0.005
"""Of the limit. A member can be beyond a limit that only throttles it."""

SHRINK_PER_STEP: Final = 0.05
"""The fraction of its grains that a member gives up on trial, and again for each step that the usage moves."""

GOAL_FROM_REPLACED: Final = 0.1
"""Of the grains. A member that has replaced fewer has only had a spike."""

UNFREED_FRACTION: Final = 0.02
"""Evicted grains that are still in memory are worth a full collection once they are this fraction of the grains."""


class Grains(NamedTuple):
    """The grains of the kinds that have grown on the full member, at one check."""

    active: int
    new: int
    """Since the last check, like `evicted`."""
    evicted: int


@dataclass(frozen=True, slots=True)
class Plan:
    """How to evict for one limit, until the next check."""

    usage: Usage
    per_new_grain: int = 1
    is_needed: bool = True
    """False if the member is out of danger, and only makes room for bursts."""
    is_urgent: bool = False
    """Memory is about to run out. A growing kind then keeps `KEPT_AT_LAST` grains, and its own are evicted first,
    because those of other kinds may be much smaller."""


@dataclass(slots=True)
class _Round:
    """The checks from the first eviction until the usage is down to its goal."""

    lowest: float
    highest: float
    shrunk: int = 0
    """The evicted grains that no new grain has replaced."""

    def record(self, usage: Usage, grains: Grains) -> None:
        self.lowest, self.highest = min(self.lowest, usage.used), max(self.highest, usage.used)
        self.shrunk = max(0, self.shrunk + grains.evicted - grains.new)

    def allowance(self, usage: Usage, grains: Grains) -> int:
        """How many more grains may be evicted without a replacement.

        That is `SHRINK_PER_STEP` of them on trial, and the same share of the rest for each step that usage has moved.
        """
        steps = (self.highest - self.lowest) / (STEP * (1 - usage.full_at))
        kept_fraction: float = (1 - SHRINK_PER_STEP) ** (1 + steps)
        return max(0, ceil(grains.active - kept_fraction * (grains.active + self.shrunk)))


@dataclass(slots=True)
class _Churn:
    """What a member has learnt since it first had to evict. It forgets that when it has room again."""

    replaced: int = 0
    has_reached_goal: bool = False


class Pace:
    """Applies the five rules to one limit."""

    def __init__(self) -> None:
        self._used_when_full: float | None = None
        self._round: _Round | None = None
        self._churn = _Churn()

    def update(self, usage: Usage, grains: Grains) -> Plan | None:
        """Record a check. Returns None if the member need not evict."""
        rise = self._record_rise(usage, grains)
        seeks_goal = self._churn.replaced > GOAL_FROM_REPLACED * grains.active
        if not usage.is_near:
            self._churn, seeks_goal = _Churn(), False
        if usage.used <= usage.goal:
            self._round = None
            self._churn.has_reached_goal |= seeks_goal
        elif self._round is not None:
            self._round.record(usage, grains)

        has_risen = rise > STEP or self._churn.has_reached_goal
        # A pause is known only after a full collection, and the next one would come too late.
        is_needed = usage.is_full and (has_risen or usage.limit is Limit.PAUSE)
        if not (is_needed or (seeks_goal and usage.used > usage.goal)):
            return None
        self._round = self._round or _Round(usage.used, usage.used)
        allowance = self._round.allowance(usage, grains)
        if not (is_needed or allowance):
            self._churn.replaced = 0  # usage has stopped moving, so give up the goal
            return None
        self._churn.replaced += grains.new
        extra_per_new_grain = ceil(min(self._wanted_extra(usage, grains), allowance) / max(grains.new, 1))
        return Plan(usage, 1 + extra_per_new_grain, is_needed=is_needed, is_urgent=rise >= URGENT_RISE)

    def _wanted_extra(self, usage: Usage, grains: Grains) -> float:
        """How many grains to evict besides those that are replaced, by rules 3 and 5."""
        is_effective = usage.limit is Limit.MEMORY and self._churn.has_reached_goal
        return max(grains.new, (usage.used - usage.goal) * grains.active if is_effective else 0)

    def _record_rise(self, usage: Usage, grains: Grains) -> float:
        """How much of its room the member has used since the first new grain found its memory full."""
        if usage.limit is not Limit.MEMORY or not usage.is_full:
            self._used_when_full = None
        elif self._used_when_full is not None:
            self._used_when_full = min(self._used_when_full, usage.used)
            return (usage.used - self._used_when_full) / max(1 - self._used_when_full, ROOM_MIN)
        elif grains.new:
            self._used_when_full = usage.used
        return 0.0

    def needs_collection(self, active: int, unfreed: int) -> bool:
        """True if the `unfreed` evicted grains, which are part of reference cycles, undo what shrinking has gained."""
        shrunk = 0 if self._round is None else self._round.shrunk
        return unfreed >= max(shrunk, UNFREED_FRACTION * max(active, KEPT_PER_KIND))


class KindSize(NamedTuple):
    active: int
    growth: int
    """Since the member last had room."""


class ActivationSlots:
    """Keeps a reserve below `activations_max`, from the first rejected call until the member is far from the limit."""

    def __init__(self) -> None:
        self._has_overflowed = False

    def update(
        self, usage: Usage, count_max: int, kinds: Mapping[str, KindSize], *, has_rejected: bool
    ) -> dict[str, int]:
        """Record a check, and return the evictions by kind. Kinds contribute in proportion to their growth."""
        self._has_overflowed = usage.is_near and (self._has_overflowed or has_rejected)
        surplus = round(usage.used * count_max) - round(usage.goal * count_max)
        if not self._has_overflowed or surplus <= 0:
            return {}
        growing = {name: kind for name, kind in kinds.items() if kind.growth > 0 and kind.active > KEPT_PER_KIND}
        total = sum(kind.growth for kind in growing.values())
        return {
            name: min(ceil(surplus * kind.growth / total), kind.active - KEPT_PER_KIND)
            for name, kind in growing.items()
        }
