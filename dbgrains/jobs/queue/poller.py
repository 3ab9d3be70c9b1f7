"""QueuePoller: polls the store once for all waiting reminder queues of a member, instead of once per queue."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from dbgrains.concurrency.tasks import TaskSet, cancel_and_wait, settle
from dbgrains.errors import StorageError
from dbgrains.jobs.queue.store_clock import StoreClock
from dbgrains.logs.logger import get_logger

_SET_BACK_POLLS: Final = 8
"""Polls that wake every queue after the clock was set back. A queue needs two reads to confirm it."""

log = get_logger(__name__)


class QueuePoller:
    """Every `interval_s`, `poll` gets the waiting queues and returns those that should read the store.

    If the store's clock is set back, all queues read it, so that they can correct their due times.
    """

    def __init__(
        self, poll: Callable[[Sequence[int]], Awaitable[Collection[int]]], interval_s: float, clock: StoreClock
    ) -> None:
        self._poll = poll
        self._interval_s = interval_s
        self._clock = clock
        self._polled_us = 0
        self._set_back_until = 0.0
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

    def wake_all(self) -> None:
        self._wake(set(self._waiting.values()))

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _poll_while_waited_for(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            if not (queues := sorted(set(self._waiting.values()))):
                return
            try:
                selected = await self._poll(queues)
            except StorageError:
                selected = queues  # each queue meets the error itself, and resets its cursor
            self._wake(queues if self._was_clock_set_back() else selected)

    def _was_clock_set_back(self) -> bool:
        now = asyncio.get_running_loop().time()
        before_us, self._polled_us = self._polled_us, self._clock.now_us
        if self._polled_us < before_us:
            self._set_back_until = now + _SET_BACK_POLLS * self._interval_s
        return now < self._set_back_until

    def _wake(self, queues: Collection[int]) -> None:
        for woken, queue in self._waiting.items():
            if queue in queues:
                settle(woken)
