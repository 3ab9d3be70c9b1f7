"""Searches: the line in which topics search for the grains that are subscribed to them.

A search also starts a grain that sleeps. When a message comes for 100,000 of them, starting all at once would only let
each take so long that none is ready in time. So there are about `SEARCHES_MAX` at a time in a process, and each has its
whole time from its beginning on. One that takes longer waits for something else than this process, perhaps for a member
that hosts the kind, and so makes room for the next.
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


class Searches:
    """The searches of all topics of one process, in the order in which they were asked for."""

    def __init__(self, system: ActorSystem, slices: Slices, tasks: TaskSet) -> None:
        self._system = system
        self._slices = slices
        self._tasks = tasks
        self._waiting: deque[Callable[[], Coroutine[Any, Any, None]]] = deque()
        self._count = 0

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

    def close(self) -> None:
        self._waiting.clear()

    def _begin(self) -> None:
        while self._waiting and self._count < SEARCHES_MAX:
            self._count += 1
            self._tasks.spawn(self._run(self._waiting.popleft()), "dbgrains topic search")

    async def _run(self, search: Callable[[], Coroutine[Any, Any, None]]) -> None:
        counts = True

        def ended() -> None:
            nonlocal counts
            if counts:
                counts = False
                self._count -= 1
                self._begin()

        try:
            if not self._slices.has_room():
                await self._slices.room()
            timer = self._system.loop.call_later(LONG_S, ended)
            try:
                await search()
            finally:
                timer.cancel()
        finally:
            ended()

    def __repr__(self) -> str:
        return f"Searches({self._count}, waiting={len(self._waiting)})"
