"""Calls a user's event handler, which may be a `def` or an `async def`.

A `def` runs synchronously. The coroutines of an `async def` run sequentially, in a task that exists only while some are
queued. Exceptions are logged, and never reach the publisher.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from dbgrains.concurrency.tasks import TaskSet, ends_task
from dbgrains.errors.failure import is_failure
from dbgrains.errors.failure_text import failure_fields, repr_of
from dbgrains.logs.logger import get_logger

_log = get_logger(__name__)


QUEUE_MAX: Final = 1_000
"""Most events that may be queued for one async handler. Further events are dropped, and logged at powers of two."""


class Callback[E]:
    """Delivers events to one handler, in order. `tasks` owns the task of an async handler."""

    __slots__ = ("_function", "_queue", "_queue_max", "_task", "_tasks", "dropped")

    def __init__(self, function: Callable[[E], Any], tasks: TaskSet, queue_max: int = QUEUE_MAX) -> None:
        self._function = function
        self._tasks = tasks
        self._queue: deque[Any] = deque()
        self._queue_max = queue_max
        self._task: asyncio.Task[None] | None = None
        self.dropped = 0
        """The number of events that were dropped because the handler was too slow."""

    def __call__(self, event: E) -> None:
        """Deliver an event. Never raises or blocks."""
        try:
            result = self._function(event)
        except BaseException as error:
            if not is_failure(error):
                raise
            self._failed(error)
        else:
            if asyncio.iscoroutine(result):
                self._enqueue(result)

    def forget_waiting(self) -> None:
        while self._queue:
            self._queue.popleft().close()

    def give_up(self) -> None:
        """Drop the queued events, with a warning."""
        if self._queue:
            handler = repr_of(self._function)
            _log.warning("event handler cancelled: events dropped", handler=handler, count=len(self._queue))
            self.forget_waiting()

    def _enqueue(self, coroutine: Any) -> None:
        if len(self._queue) >= self._queue_max:
            coroutine.close()
            self.dropped += 1
            is_power_of_two = self.dropped & (self.dropped - 1) == 0
            if is_power_of_two:
                _log.warning(
                    "event handler too slow: events dropped", handler=repr_of(self._function), count=self.dropped
                )
            return
        self._queue.append(coroutine)
        if self._task is None:
            self._task = self._tasks.spawn(self._run(), "dbgrains event handler")

    async def _run(self) -> None:
        """Await the queued handler coroutines in order, until none is left or this task is cancelled."""
        try:
            while self._queue:
                coroutine = self._queue.popleft()
                try:
                    await coroutine
                except BaseException as error:
                    if ends_task(error):
                        raise
                    self._failed(error)
        finally:
            self._task = None
            self.give_up()  # after a normal exit the queue is empty, and this does nothing

    def _failed(self, error: BaseException) -> None:
        _log.warning("event handler failed", handler=repr_of(self._function), **failure_fields(error))
