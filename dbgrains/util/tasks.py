"""TaskSet: the background tasks of one object.

asyncio itself keeps only weak references to tasks, and an exception in a task that is never awaited is easily lost. A
`TaskSet` holds each task until it has ended and logs its failure. The owner can wait for its tasks, or cancel them.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from types import coroutine
from typing import Any, TypeVar

from dbgrains.logger import Logger
from dbgrains.util.awaitables import as_coroutine, is_awaitable
from dbgrains.util.failure import is_failure
from dbgrains.util.failure_text import failure_fields

T = TypeVar("T")


def is_cancelled(task: asyncio.Task[Any] | None = None) -> bool:
    """True if `task`, or else the current task, was cancelled itself, and not only something that it awaits.

    Before Python 3.13 that holds even if `uncancel` has followed: its next wait raises all the same.
    """
    task = task or asyncio.current_task()
    return task is not None and (task.cancelling() > 0 or getattr(task, "_must_cancel", False))


def ends_task(error: BaseException) -> bool:
    """True if `error`, raised by code of the user, must end the current task.

    `is_cancelled` alone doesn't tell: before Python 3.13 a TaskGroup with a failed task leaves a cancellation counted.
    """
    return not is_failure(error) or (isinstance(error, asyncio.CancelledError) and is_cancelled())


def new_task(
    work: Coroutine[Any, Any, T],
    *,
    name: str | None = None,
    context: Context | None = None,
    loop: asyncio.AbstractEventLoop | None = None,
) -> asyncio.Task[T]:
    """Return a task that begins in a later step, as `asyncio.create_task` does by default.

    The task factory of the event loop does not get it. An eager one would run it before its owner has stored it. Those
    of tracing tools await the coroutine, which Python refuses if that has started. Datadog's tracer does so in
    `create_task` of the standard loop, so only a loop with a method of its own is asked.
    """
    loop = loop or asyncio.get_running_loop()
    if loop.get_task_factory() is None and type(loop).create_task is not asyncio.BaseEventLoop.create_task:
        return loop.create_task(work, name=name, context=context)
    return asyncio.Task(work, loop=loop, name=name, context=context)


def task_that_cannot_exit(work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future as it is, and a `new_task` for other work of the user. If that fails with SystemExit or
    KeyboardInterrupt, the task gets a RuntimeError: asyncio would end the event loop for those two."""
    if asyncio.isfuture(work) or not is_awaitable(work):
        return asyncio.ensure_future(work)  # refuses what can't be awaited
    steps: Coroutine[Any, Any, T] = work if isinstance(work, Coroutine) else as_coroutine(work)

    async def run() -> T:
        try:
            return await steps
        except (SystemExit, KeyboardInterrupt) as error:
            if not is_failure(error):
                raise
            raise RuntimeError(f"the awaited work raised {type(error).__name__}") from error

    task = new_task(run())
    # A task that is cancelled before its first step never awaits the work, and Python would warn of that.
    task.add_done_callback(lambda _: task.cancelled() and steps.close())
    return task


class TaskSet:
    """Running tasks that no caller has to await. Failures are logged with `log`, as the event `failed`."""

    __slots__ = ("_failed", "_log", "_tasks")

    def __init__(self, log: Logger, failed: str = "background task failed") -> None:
        self._log = log
        self._failed = failed
        self._tasks: dict[asyncio.Task[Any], None] = {}  # in the order of their start, which a set does not keep

    def spawn(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run `work` as a task. The task goes on when its caller ends. `cancel` and `close` stop it."""
        return self._add(new_task(work, name=name))

    def begin(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run `work` as `spawn` does, but make its first step now: before all that its caller does next.

        That step runs in the task of the caller.
        """
        context = copy_context()
        try:
            rest = as_coroutine(_rest(work, context.run(work.send, None)))
            rest.send(None)
        except StopIteration as end:
            rest = _result(end.value)
        return self._add(new_task(rest, name=name, context=context))

    def _add(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    async def idle(self, timeout_s: float = math.inf) -> bool:
        """Wait until no task runs, including tasks that are started during the wait. False after `timeout_s`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self._tasks:
            left_s = deadline - loop.time()
            if left_s <= 0:
                return False
            await asyncio.wait(set(self._tasks), timeout=None if left_s == math.inf else left_s)
        return True

    def cancel(self) -> None:
        """Cancel all tasks without waiting for their end."""
        for task in self._tasks:
            task.cancel()

    async def close(self, grace_s: float = math.inf) -> int:
        """Cancel all tasks and wait until they have ended. Returns how many still run after `grace_s`.

        A task of this set may call `close`; that task is not cancelled.
        """
        ending = [task for task in self._tasks if task is not asyncio.current_task()]
        for task in ending:
            task.cancel()
        if not ending:
            return 0
        _, still_running = await asyncio.wait(ending, timeout=None if grace_s == math.inf else grace_s)
        return len(still_running)

    def __len__(self) -> int:
        return len(self._tasks)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._log.error(self._failed, task=task.get_name(), **failure_fields(error))


async def _result(value: T) -> T:
    return value


@coroutine
def _rest(work: Coroutine[Any, Any, T], yielded: Any) -> Generator[Any, Any, T]:
    """Run the rest of a coroutine whose first step has yielded `yielded`.

    Start it before a task gets it: a task that is cancelled at once says so only to a coroutine that has started.
    """
    step: Callable[[], Any] = lambda: yielded  # noqa: E731
    waits_for = None
    while True:
        try:
            yield waits_for
        except BaseException as error:  # noqa: BLE001 - whatever it is, it is raised where the work waits
            step = partial(work.throw, error)
        try:
            waits_for = step()
        except StopIteration as end:
            result: T = end.value
            return result
        step = partial(work.send, None)
