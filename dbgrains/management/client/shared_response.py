"""SharedResponse: caches the result of a query that many viewers poll."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import DbgrainsError

OUTDATED_S: Final = 20.0
"""The time for which `current` still returns a result that is no longer fresh."""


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
        self.error = ""
        """The error of the last query, if it has failed."""

    @property
    def latest(self) -> T | None:
        """The cached result, or None before the first one. Starts a background refresh if it is stale."""
        self.refresh()
        return None if self._known is None else self._known[0]

    @property
    def current(self) -> T | None:
        """The cached result, unless it is outdated or a later query has failed."""
        if self.error or self._known is None or time.monotonic() - self._known[1] > self._fresh_s + OUTDATED_S:
            return None
        return self._known[0]

    def refresh(self) -> None:
        """Start to renew the result in the background, if it is stale."""
        if (self._asking is None or self._asking.done()) and time.monotonic() - self._asked_at > self._fresh_s:
            self._asked_at = time.monotonic()
            self._asking = new_task(self._renew())

    async def _renew(self) -> None:
        with suppress(DbgrainsError):
            await self.get()

    def forget(self) -> None:
        """Invalidate the cache after a change."""
        self._known, self._asked_at = None, -self._fresh_s

    async def get(self) -> T:
        """Return the cached result if it is fresh, or else run the query."""
        async with self._lock:
            if self._known is None or time.monotonic() - self._known[1] > self._fresh_s:
                try:
                    response = await self._ask()
                except DbgrainsError as error:
                    self.error = str(error)
                    raise
                self._known, self.error = (response, time.monotonic()), ""
            return self._known[0]
