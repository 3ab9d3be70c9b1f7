"""SaveSchedule: the deadlines of pending saves, and a forecast of how late they will be. It does no I/O.

Reacting to overdue saves would be too late. If calls change grains three times as fast as they can be saved, then
`within=5` has collected 15 seconds of work when the first save is due.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from math import exp, inf
from typing import Final

TICK_S: Final = 0.1
"""The resolution of the schedule. Saves of the same tick start together, so that the store can batch them."""

ASSUMED_PER_S: Final = 1_000
"""The rate of saves until it has been measured. It is low, so that this happens before a large backlog is due."""

SMOOTHING_S: Final = 1.0
"""The time constant of the rate's moving average."""


class SaveSchedule[T]:
    """Grains by the tick in which their saves are due. Iteration yields them in the order in which they were added."""

    def __init__(self) -> None:
        self._tick_of: dict[T, int] = {}
        self._due_in: dict[int, dict[T, None]] = {}
        """Ordered sets, so that a simulation is reproducible."""
        self._ticks: list[int] = []
        """The keys of `_due_in`, sorted."""
        self._measured_s = TICK_S / 5  # a low weight, so that the first measurements soon prevail
        self._measured_saves = self._measured_s * ASSUMED_PER_S

    def __len__(self) -> int:
        return len(self._tick_of)

    def __iter__(self) -> Iterator[T]:
        return iter(self._tick_of)

    def __contains__(self, grain: T) -> bool:
        return grain in self._tick_of

    def add(self, grain: T, deadline: float) -> None:
        """Schedule a grain, unless it is already due earlier."""
        tick = int(deadline / TICK_S)
        if self._tick_of.get(grain, inf) <= tick:
            return
        self.remove(grain)
        if tick not in self._due_in:
            self._due_in[tick] = {}
            insort(self._ticks, tick)
        self._tick_of[grain] = tick
        self._due_in[tick][grain] = None

    def remove(self, grain: T) -> float:
        """Remove a grain, and return its deadline. That is infinite if it was not scheduled."""
        if (tick := self._tick_of.pop(grain, None)) is None:
            return inf
        del self._due_in[tick][grain]
        if not self._due_in[tick]:
            del self._due_in[tick], self._ticks[bisect_left(self._ticks, tick)]
        return tick * TICK_S

    def deadline_of(self, grain: T) -> float:
        return self._tick_of.get(grain, inf) * TICK_S

    @property
    def first_deadline(self) -> float:
        return self._ticks[0] * TICK_S if self._ticks else inf

    def first(self) -> T:
        """One of the grains with the earliest deadline."""
        due = self._due_in[self._ticks[0]]
        grain, _ = due.popitem()  # an iterator would scan the entries of all removed grains again
        due[grain] = None
        return grain

    def record_rate(self, saves: int, elapsed_s: float) -> None:
        """Record how many saves have finished during a time in which more were always waiting."""
        weight = exp(-min(elapsed_s / SMOOTHING_S, 1))
        self._measured_s = weight * self._measured_s + elapsed_s
        self._measured_saves = max(weight * self._measured_saves + saves, 1)

    def forecast(self, now: float) -> Iterator[tuple[float, float]]:
        """Yield each deadline that is missed even if saves run from now on, and by how many seconds."""
        save_s = self._measured_s / self._measured_saves
        done_at, all_done_at = now, now + len(self) * save_s
        for tick in self._ticks:
            if (deadline := tick * TICK_S) >= all_done_at:
                return
            done_at += len(self._due_in[tick]) * save_s
            if done_at > deadline:
                yield deadline, done_at - deadline
