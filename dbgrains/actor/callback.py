"""Callback: a function of the user that is called for events, written as `def` or as `async def`.

A `def` is called in the step of the event. The coroutines of an `async def` run one after the other, in a task that
exists only while there are any. Errors are logged, and never reach the code that tells of the event.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from dbgrains.logger import get_logger
from dbgrains.util.failure import is_failure
from dbgrains.util.failure_text import failure_fields, repr_of
from dbgrains.util.tasks import TaskSet, ends_task

_log = get_logger(__name__)

E = TypeVar("E")

QUEUE_MAX: Final = 1_000
"""Events that may wait for one async function. More are dropped and counted; the 1st, 2nd, 4th, 8th, ... is logged."""


class Callback(Generic[E]):
    """Calls one function, event by event. `tasks` holds the task while it runs."""

    __slots__ = ("_function", "_queue", "_queue_max", "_task", "_tasks", "dropped")

    def __init__(self, function: Callable[[E], Any], tasks: TaskSet, queue_max: int = QUEUE_MAX) -> None:
        self._function = function
        self._tasks = tasks
        self._queue: deque[Any] = deque()
        self._queue_max = queue_max
        self._task: asyncio.Task[None] | None = None
        self.dropped = 0
        """Events that were dropped because the function was too slow."""

    def __call__(self, event: E) -> None:
        """Tell of an event. Never raises, never waits."""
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
        """Drop the events that wait, with a warning."""
        if self._queue:
            handler = repr_of(self._function)
            _log.warning("event handler cancelled: events dropped", handler=handler, count=len(self._queue))
            self.forget_waiting()

    def _enqueue(self, coroutine: Any) -> None:
        if len(self._queue) >= self._queue_max:
            coroutine.close()
            self.dropped += 1
            if self.dropped & (self.dropped - 1) == 0:  # 1, 2, 4, 8, ...
                _log.warning(
                    "event handler too slow: events dropped", handler=repr_of(self._function), count=self.dropped
                )
            return
        self._queue.append(coroutine)
        if self._task is None:
            self._task = self._tasks.spawn(self._run(), "dbgrains event handler")

    async def _run(self) -> None:
        try:
            while self._queue:
                coroutine = self._queue.popleft()
                try:
                    await coroutine
                except BaseException as error:
                    if ends_task(error):
                        raise
                    self._failed(error)
                while self._task is not None and self._task.uncancel():  # see `ends_task`
                    pass
        finally:
            self._task = None
            self.give_up()

    def _failed(self, error: BaseException) -> None:
        _log.warning("event handler failed", handler=repr_of(self._function), **failure_fields(error))
