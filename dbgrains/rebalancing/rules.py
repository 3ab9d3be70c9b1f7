"""Rules for evening out load: when members may hand grains over to others, to whom, and how many at first.

A new member gets only grains that are started after it has come. Those that run would stay where they are, and after a
rolling restart the member that was replaced last would have the least to do for days. So a member with clearly more
grains of a kind hands some over. `rebalancing/balancer` does that by these rules.

Some grains cost more than others. So a member that is much busier than the others takes relief: it wants less than its
usual share, and says so in its heartbeats, as if its label `weight` were smaller.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import Final

from dbgrains.membership.heartbeat import RELIEF_MAX

JOINED_S: Final = 10.0
"""Time after a member has joined in which no grain moves: more members may come."""

REPLACED_S: Final = 30.0
"""Time after a member has left in which no grain moves. In a rolling restart the next one is replaced soon, and a grain
that had moved there would have to move again."""

CLEARLY: Final = 0.05
"""Part by which a member must have more than another one. Shares then end within twice that."""

UNEVEN: Final = 0.2
"""Part by which a member must have more than another one before operators are told that it stays so. A strategy that
goes by the names of grains leaves smaller differences by chance."""

UNEVEN_MIN: Final = 10
"""Grains of a kind that a member must have for that. Fewer are seldom divided evenly."""

TRIED_FIRST: Final = 5
"""Grains that are handed over to a member before any of them has started there."""

TRIED_AGAIN_S: Final = 60.0
"""Time after which a member is tried again on which grains did not start."""

BUSY: Final = 0.7
"""Part of a processor from which an event loop counts as busy: calls begin to wait for each other."""

MUCH_BUSIER: Final = 1.25
"""Relation to the mean of the others from which a busy member takes relief."""

RELIEF_S: Final = 30.0
"""Time over which members measure how busy they are, and between two steps of relief: grains move meanwhile."""

RELIEF_STEP: Final = 0.2
"""Part of what a member still takes that it gives up in a step."""


class QuietTime:
    """Time since the members changed last."""

    __slots__ = ("_left_at", "changed_at")

    def __init__(self, now: float) -> None:
        self.changed_at = now
        self._left_at = -math.inf

    def members_changed(self, now: float, *, has_left: bool) -> None:
        self.changed_at = now
        if has_left:
            self._left_at = now

    def is_over(self, now: float) -> bool:
        """True if grains may move."""
        is_replacement = self.changed_at - self._left_at < 2 * REPLACED_S
        return now >= self.changed_at + (REPLACED_S if is_replacement else JOINED_S)


def has_clearly_more(one: float, other: float, by: float = CLEARLY) -> bool:
    """True if a member with `one` grains should give some to a member with `other`. One grain more is no reason."""
    return one > other * (1 + by) + 1


def share_of(count: float, weight: float) -> float:
    """Return the number of grains in relation to the weight of their member. Equal results are a fair division."""
    return count / weight if weight else math.inf


def next_relief(relief: float, busy: float, others: Sequence[float]) -> float:
    """Return the part of its usual share that a member doesn't want from now on.

        busy                                     next relief
        ---------------------------------------  ------------------
        above BUSY, and much more than others    a step more
        no member is half as busy as BUSY        none
        otherwise                                as it is

    `busy` and `others` are parts of a processor, of this member and of the others.
    """
    if not others:
        return 0.0
    if busy > BUSY and busy > MUCH_BUSIER * fmean(others):
        return min(RELIEF_MAX, relief + RELIEF_STEP * (1 - relief))
    return 0.0 if max(busy, *others) < BUSY / 2 else relief


class Transfers:
    """Grains of one kind that were handed over to one member.

    They may fail to start there, because that member has a faulty version for example. So only few are on their way at
    first: one more after each that has started there, and one less after each that has not.

    The counts in heartbeats can't tell which have started, because that member may hand over grains at the same time.
    """

    __slots__ = ("_arrived_at", "_at_most", "_counted_after_s", "_failed_at", "_on_the_way")

    def __init__(self, counted_after_s: float) -> None:
        """`counted_after_s`: time after which the heartbeats of that member show a grain that has started there."""
        self._counted_after_s = counted_after_s
        self._on_the_way = 0
        self._at_most = TRIED_FIRST
        self._arrived_at: deque[float] = deque()
        self._failed_at = 0.0

    def begin(self) -> None:
        self._on_the_way += 1

    def end(self, now: float, *, has_arrived: bool) -> None:
        self._on_the_way -= 1
        if has_arrived:
            self._at_most += 1
            self._arrived_at.append(now)
        else:
            self._at_most -= 1
            self._failed_at = now

    def uncounted(self, now: float) -> int:
        """Return the number of grains that the heartbeats of that member may not show yet."""
        while self._arrived_at and now >= self._arrived_at[0] + self._counted_after_s:
            self._arrived_at.popleft()
        return self._on_the_way + len(self._arrived_at)

    def has_room(self, now: float) -> bool:
        """True if another grain may be handed over."""
        if not self._at_most and now >= self._failed_at + TRIED_AGAIN_S:
            self._at_most = TRIED_FIRST
        return self._on_the_way < self._at_most
