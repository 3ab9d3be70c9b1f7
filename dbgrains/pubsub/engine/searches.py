"""Searches: limits how many subscribed grains the topics of one process locate concurrently.

A search also activates its grain. If a message for 100,000 inactive grains activated them all at the same time, every
search would time out. So about `SEARCHES_MAX` run at a time, and a timeout starts with its search. A slow search is
waiting for something outside this process, so it frees its slot early.

A kind that has reached `max_active` is *full* and gets its own queue. Each activation of it evicts another grain,
possibly one that has not received its messages yet. So a located grain holds a slot until it has them, and the queue
has only half as many slots as `max_active`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Final

lazy from dbgrains.actor.scheduler.budget import Slices
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.concurrency.tasks import TaskSet

SEARCHES_MAX: Final = 500

LONG_S: Final = 0.25
"""Maximum time that a search or a slow subscriber holds a slot."""

LONG_MIN_S: Final = 0.01
"""Lower bound of that time for a queue with few slots."""


class Slot:
    """Capacity for one search or grain. It is freed once, explicitly or by its timer."""

    __slots__ = ("_long_s", "_loop", "_on_free", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop, on_free: Callable[[], None], long_s: float = LONG_S) -> None:
        self._long_s = long_s
        self._loop = loop
        self._on_free: Callable[[], None] | None = on_free
        self._timer: asyncio.TimerHandle | None = None

    def free_after(self, time_s: float) -> None:
        """Set or reset the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if self._on_free is None else self._loop.call_later(time_s, self.free)

    def free_soon(self) -> None:
        """Free the slot after `long_s`, so that slow work does not block the queue."""
        self.free_after(self._long_s)

    def free(self) -> None:
        on_free, self._on_free = self._on_free, None
        if self._timer is not None:
            self._timer.cancel()
        if on_free is not None:
            on_free()


class Searches:
    """A FIFO queue of searches, shared by all topics of one process."""

    def __init__(self, system: ActorSystem, slices: Slices, tasks: TaskSet, count_max: int = SEARCHES_MAX) -> None:
        self._system = system
        self._slices = slices
        self._tasks = tasks
        self._waiting: deque[Callable[[], Coroutine[object, None, None]]] = deque()
        self._count = 0
        self._count_max = min(count_max, SEARCHES_MAX)
        self._long_s = max(LONG_MIN_S, LONG_S * self._count_max / SEARCHES_MAX)
        """The fewer slots, the sooner a slow search frees its own."""

    def add(self, search: Callable[[], Coroutine[object, None, None]]) -> None:
        self._waiting.append(search)
        self._begin()

    def keep_slot(self, time_s: float) -> Slot:
        """Return a slot for a grain that was just found. Call it in the search, before that frees its own."""
        slot = self._take_slot()
        slot.free_after(time_s)
        return slot

    def close(self) -> None:
        self._waiting.clear()

    def _take_slot(self) -> Slot:
        self._count += 1
        return Slot(self._system.loop, self._slot_freed, self._long_s)

    def _begin(self) -> None:
        while self._waiting and self._count < self._count_max:
            self._tasks.spawn(self._run(self._waiting.popleft(), self._take_slot()), "dbgrains topic search")

    async def _run(self, search: Callable[[], Coroutine[object, None, None]], slot: Slot) -> None:
        try:
            if not self._slices.has_capacity():
                await self._slices.wait_for_capacity()
            slot.free_soon()
            await search()
        finally:
            slot.free()

    def _slot_freed(self) -> None:
        self._count -= 1
        self._begin()
