"""Searches: the line in which topics search for the grains that are subscribed to them.

A search also starts a grain that sleeps. When a message comes for 100,000 of them, starting all at once would only let
each take so long that none is ready in time. So there are about `SEARCHES_MAX` at a time in a process, and each has its
whole time from its beginning on. One that takes longer waits for something else than this process, perhaps for a member
that hosts the kind, and so makes room for the next.

A kind that has reached its `max_active` is *full*, and gets a line of its own: each start there ends another grain,
perhaps one that was just started and has not got its messages yet. So a grain that was found keeps a slot of this line
until it has them, and there are only half as many slots as the kind may have activations.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from dbgrains.actor.slices import Slices
    from dbgrains.actor.system import ActorSystem
    from dbgrains.actor.task_set import TaskSet

Found = TypeVar("Found")

SEARCHES_MAX: Final = 500

LONG_S: Final = 0.25
"""Longest time for which a search counts, or a subscriber that gets old messages."""

LONG_MIN_S: Final = 0.01
"""Lower limit of that time for a line with few slots."""


class Slot:
    """Room for one search or grain in a line. It is freed once, by a call or when its time is over."""

    __slots__ = ("_long_s", "_loop", "_on_free", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop, on_free: Callable[[], None], long_s: float = LONG_S) -> None:
        self._long_s = long_s
        self._loop = loop
        self._on_free: Callable[[], None] | None = on_free
        self._timer: asyncio.TimerHandle | None = None

    def free_after(self, time_s: float) -> None:
        """Set the time that is left, in the place of an earlier one."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if self._on_free is None else self._loop.call_later(time_s, self.free)

    def free_soon(self) -> None:
        """Free the slot after `long_s`, so that slow work does not hold up the line."""
        self.free_after(self._long_s)

    def free(self) -> None:
        on_free, self._on_free = self._on_free, None
        if self._timer is not None:
            self._timer.cancel()
        if on_free is not None:
            on_free()


class Searches:
    """A line of searches for all topics of one process, in the order in which they were asked for."""

    def __init__(self, system: ActorSystem, slices: Slices, tasks: TaskSet, count_max: int = SEARCHES_MAX) -> None:
        self._system = system
        self._slices = slices
        self._tasks = tasks
        self._waiting: deque[Callable[[], Coroutine[Any, Any, None]]] = deque()
        self._count = 0
        self._count_max = min(count_max, SEARCHES_MAX)
        self._long_s = max(LONG_MIN_S, LONG_S * self._count_max / SEARCHES_MAX)
        """Longest time for which a search counts: the fewer slots, the sooner a slow one makes room."""

    def add(self, search: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._waiting.append(search)
        self._begin()

    async def run(self, search: Callable[[], Coroutine[Any, Any, Found]]) -> Found:
        """Return what `search` returns, when its turn has come."""
        found: asyncio.Future[Found] = self._system.loop.create_future()

        async def fill() -> None:
            try:
                result = await search()
            except Exception as error:  # noqa: BLE001  the caller decides about it
                if not found.done():
                    found.set_exception(error)
            else:
                if not found.done():
                    found.set_result(result)

        self.add(fill)
        return await found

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

    async def _run(self, search: Callable[[], Coroutine[Any, Any, None]], slot: Slot) -> None:
        try:
            if not self._slices.has_room():
                await self._slices.room()
            slot.free_soon()
            await search()
        finally:
            slot.free()

    def _slot_freed(self) -> None:
        self._count -= 1
        self._begin()

    def __repr__(self) -> str:
        return f"Searches({self._count}, waiting={len(self._waiting)})"
