"""SharedResponse: caches the result of a query that many viewers poll."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import DbgrainsError


class SharedResponse[T]:
    """Runs the query at most once in `fresh_s`. Errors are not cached, and go only to the viewer that ran it."""

    def __init__(self, ask: Callable[[], Awaitable[T]], fresh_s: float) -> None:
        self._ask = ask
        self._fresh_s = fresh_s
        self._known: tuple[T, float] | None = None
        """The last result, and the monotonic time at which it arrived."""
        self._lock = asyncio.Lock()
        self._asked_at = -fresh_s
        self._asking: asyncio.Task[None] | None = None
        """The background refresh of `latest`."""

    @property
    def latest(self) -> T | None:
        """The cached result, or None before the first one. Starts a background refresh if it is stale."""
        if (self._asking is None or self._asking.done()) and time.monotonic() - self._asked_at > self._fresh_s:
            self._asked_at = time.monotonic()
            self._asking = new_task(self._renew())
        return None if self._known is None else self._known[0]

    async def _renew(self) -> None:
        with suppress(DbgrainsError):
            await self.get()

    def forget(self) -> None:
        """Invalidate the cache after a change."""
        self._known = None

    async def get(self) -> T:
        """Return the cached result if it is fresh, or else run the query."""
        async with self._lock:
            if self._known is None or time.monotonic() - self._known[1] > self._fresh_s:
                response = await self._ask()
                self._known = response, time.monotonic()
            return self._known[0]
