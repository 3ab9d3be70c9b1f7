"""SharedAnswer: the answer to a question that many viewers ask again and again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Generic, TypeVar

from dbgrains.errors import DbgrainsError
from dbgrains.util.tasks import new_task

T = TypeVar("T")


class SharedAnswer(Generic[T]):
    """Asks once in `fresh_s`, however many viewers there are. An error is only for the viewer that has asked."""

    def __init__(self, ask: Callable[[], Awaitable[T]], fresh_s: float) -> None:
        self._ask = ask
        self._fresh_s = fresh_s
        self._known: tuple[T, float] | None = None
        self._lock = asyncio.Lock()
        self._asked_at = -fresh_s
        self._asking: asyncio.Task[None] | None = None
        """Renews the answer for `latest`."""

    @property
    def latest(self) -> T | None:
        """The last answer at once, and None before the first one. If it is old, a new one is on its way."""
        if (self._asking is None or self._asking.done()) and time.monotonic() - self._asked_at > self._fresh_s:
            self._asked_at = time.monotonic()
            self._asking = new_task(self._renew())
        return None if self._known is None else self._known[0]

    async def _renew(self) -> None:
        with suppress(DbgrainsError):
            await self.get()

    def forget(self) -> None:
        """Ask anew next time: something was changed."""
        self._known = None

    async def get(self) -> T:
        """Return the last answer if it is fresh, or ask."""
        async with self._lock:
            if self._known is None or time.monotonic() - self._known[1] > self._fresh_s:
                answer = await self._ask()
                self._known = answer, time.monotonic()
            return self._known[0]
