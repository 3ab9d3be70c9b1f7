"""QueuePoller: polls the store once for all waiting reminder queues of a member, instead of once per queue."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence

from dbgrains.errors import StorageError
from dbgrains.logger import get_logger
from dbgrains.util.tasks import TaskSet

log = get_logger(__name__)


class QueuePoller:
    """Every `interval_s`, `poll` gets the waiting queues and returns those that should read the store."""

    def __init__(self, poll: Callable[[Sequence[int]], Awaitable[Collection[int]]], interval_s: float) -> None:
        self._poll = poll
        self._interval_s = interval_s
        self._waiting: dict[asyncio.Future[None], int] = {}
        self._tasks = TaskSet(log, "polling the reminder queues failed")
        self._task: asyncio.Task[None] | None = None

    async def wait(self, queue: int, timeout_s: float) -> None:
        """Return when a poll has selected the queue or has failed, or after the timeout."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[woken] = queue
        if self._task is None or self._task.done():
            self._task = self._tasks.spawn(self._poll_while_waited_for(), "dbgrains reminders poll")
        try:
            await asyncio.wait((woken,), timeout=timeout_s)
        finally:
            del self._waiting[woken]

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
            self._task = None

    async def _poll_while_waited_for(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            if not (queues := sorted(set(self._waiting.values()))):
                return
            try:
                selected = await self._poll(queues)
            except StorageError:
                selected = queues  # each queue meets the error itself, and resets its cursor
            for woken, queue in self._waiting.items():
                if queue in selected and not woken.done():
                    woken.set_result(None)
