"""The rules for rebalancing: when grains may migrate, to which members, and how many at a time.

A new member gets only the grains that are activated after it has joined. Running grains would stay where they are, so
after a rolling restart the member that was replaced last would have the least work for days. A member with
significantly more grains of a kind therefore migrates some; `rebalancing/balancer` applies these rules.

Grains differ in cost, so counts are not enough. A member that is much busier than the others gossips a *relief*: the
fraction of its usual share that it declines, as if its `weight` label were smaller.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

from dbgrains.core.membership.heartbeat import RELIEF_MAX

JOINED_S: Final = 10.0
"""The time after a join in which no grain migrates, because more members may follow."""

REPLACED_S: Final = 30.0
"""The time after a member has left in which no grain migrates. A rolling restart replaces the next member soon, and a
grain that had migrated there would have to move again.
"""

CLEARLY: Final = 0.05
"""The fraction by which a member must exceed another to migrate grains. The counts converge to within twice this."""

UNEVEN: Final = 0.2
"""The fraction by which a member must exceed another for a lasting imbalance to be reported. A strategy that hashes
identities leaves smaller differences by chance.
"""

UNEVEN_MARGIN: Final = 50
"""An imbalance is reported only if it would remain with this many more grains on the other member. Small numbers are
rarely divided evenly.
"""

TRIED_FIRST: Final = 5
"""The initial number of concurrent migrations to a member."""

ARRIVING_MAX: Final = 400
"""The limit of concurrent migrations to a member, which the other members divide among themselves. A member that
activates grains slowly thereby slows the migrations, instead of queueing them until their callers time out.
"""

EXCESS_S: Final = 20.0
"""At the adaptive rate, a member would migrate all its excess grains in this time. The rate falls with the excess, so
85% of a large excess are gone after twice this time.
"""

ADAPTIVE_PER_S_MIN: Final = 50.0

ADAPTIVE_PER_S_MAX: Final = 1_000.0
"""The highest adaptive rate. It leaves most of a member's CPU time to its calls."""

TRIED_AGAIN_S: Final = 60.0
"""The backoff before migrations resume to a member on which grains failed to activate."""

BUSY: Final = 0.7
"""The fraction of a CPU core from which an event loop is busy, and calls start to queue."""

MUCH_BUSIER: Final = 1.25
"""The ratio to the other members' mean CPU use from which a busy member increases its relief."""

RELIEF_S: Final = 30.0
"""The interval over which CPU use is measured and relief is adjusted. It gives grains time to migrate."""

RELIEF_STEP: Final = 0.2
"""The fraction of its remaining share that a member sheds in one step."""


class StabilityTimer:
    """Tracks whether the membership has been stable for long enough."""

    __slots__ = ("_left_at", "changed_at")

    def __init__(self, now: float) -> None:
        self.changed_at = now
        self._left_at = -math.inf

    def members_changed(self, now: float, *, has_left: bool) -> None:
        self.changed_at = now
        if has_left:
            self._left_at = now

    def is_over(self, now: float) -> bool:
        """True if grains may migrate."""
        is_replacement = self.changed_at - self._left_at < 2 * REPLACED_S
        return now >= self.changed_at + (REPLACED_S if is_replacement else JOINED_S)


def has_clearly_more(one: float, other: float, by: float = CLEARLY) -> bool:
    """True if a member with `one` grains should migrate some to a member with `other`. One extra grain is tolerated."""
    return one > other * (1 + by) + 1


def share_of(count: float, weight: float) -> float:
    """The number of grains relative to the member's weight. Equal results mean a fair division."""
    return count / weight if weight else math.inf


def excess_of(member_id: str, counts: Mapping[str, int], weights: Mapping[str, float]) -> float:
    """The number of grains that a member has beyond its fair share. `counts` lists every host of the kind."""
    total_weight = sum(weights.get(id_, 1.0) for id_ in counts)
    fair_fraction = weights.get(member_id, 1.0) / total_weight if total_weight else 1.0
    return max(0.0, counts[member_id] - fair_fraction * sum(counts.values()))


def adaptive_rate(excess: float) -> float:
    """The migrations per second of a member with `excess` grains too many, if no rate is configured."""
    return max(ADAPTIVE_PER_S_MIN, min(excess / EXCESS_S, ADAPTIVE_PER_S_MAX))


def next_relief(relief: float, busy: float, others: Sequence[float]) -> float:
    """The fraction of its usual share that a member declines from now on.

        CPU use                                        next relief
        ---------------------------------------------  -------------
        above BUSY, and much higher than the others'   one step more
        below half of BUSY on every member             none
        otherwise                                      unchanged

    `busy` and `others` are the CPU use of this member and of the others, as fractions of a core.
    """
    if not others:
        return 0.0
    if busy > BUSY and busy > MUCH_BUSIER * fmean(others):
        return min(RELIEF_MAX, relief + RELIEF_STEP * (1 - relief))
    return 0.0 if max(busy, *others) < BUSY / 2 else relief


class MigrationWindow:
    """The window of concurrent migrations of one kind to one member.

    Grains may fail to activate there, for example because that member runs a faulty version. So the window starts
    small, grows by one with each success up to its limit, and shrinks by one with each failure.

    Successes are counted here because the heartbeats cannot show them: that member may be migrating grains away too.
    """

    __slots__ = ("_arrived_at", "_counted_after_s", "_failed_at", "_in_flight", "_window", "_window_max")

    def __init__(self, counted_after_s: float, senders: int = 1) -> None:
        """`counted_after_s` is the delay until that member's heartbeats include a newly activated grain. `senders` is
        the number of members that may be migrating grains to it.
        """
        self._window_max = max(2 * TRIED_FIRST, ARRIVING_MAX // senders)
        self._counted_after_s = counted_after_s
        self._in_flight = 0
        self._window = TRIED_FIRST
        self._arrived_at: deque[float] = deque()
        self._failed_at = 0.0

    def begin(self) -> None:
        self._in_flight += 1

    def end(self, now: float, *, has_arrived: bool) -> None:
        self._in_flight -= 1
        if has_arrived:
            self._window = min(self._window + 1, self._window_max)
            self._arrived_at.append(now)
        else:
            self._window -= 1
            self._failed_at = now

    def uncounted(self, now: float) -> int:
        """The number of migrated grains that the member's heartbeats may not include yet."""
        while self._arrived_at and now >= self._arrived_at[0] + self._counted_after_s:
            self._arrived_at.popleft()
        return self._in_flight + len(self._arrived_at)

    def has_capacity(self, now: float) -> bool:
        """True if another migration may start."""
        if not self._window and now >= self._failed_at + TRIED_AGAIN_S:
            self._window = TRIED_FIRST
        return self._in_flight < self._window
