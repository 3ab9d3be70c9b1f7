"""Task helpers, and `TaskSet`, which owns the background tasks of one object.

asyncio holds only weak references to tasks, and easily loses the exception of a task that is never awaited. A `TaskSet`
keeps each task alive, logs its failure, and lets the owner await or cancel all of them.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from types import coroutine
from typing import Any

from dbgrains.concurrency.awaitables import as_coroutine, is_awaitable
from dbgrains.errors.failure import is_failure
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import Logger


def is_cancelled(task: asyncio.Task[object] | None = None) -> bool:
    """True if `task` (by default the current task) was itself cancelled, as opposed to something that it awaits."""
    task = task or asyncio.current_task()
    return task is not None and task.cancelling() > 0


def ends_task(error: BaseException) -> bool:
    """True if `error`, raised by user code, must propagate and end the current task."""
    return not is_failure(error) or (isinstance(error, asyncio.CancelledError) and is_cancelled())


def new_task[T](
    work: Coroutine[object, None, T],
    *,
    name: str | None = None,
    context: Context | None = None,
    loop: asyncio.AbstractEventLoop | None = None,
) -> asyncio.Task[T]:
    """Create a task that starts in a later event-loop iteration, bypassing any task factory.

    An eager factory would run the task before its owner has stored it. The factories of tracing tools await the
    coroutine, which Python rejects if it has already started. Datadog patches the standard loop's `create_task` in the
    same way, so that method is used only if the loop class overrides it.
    """
    loop = loop or asyncio.get_running_loop()
    if loop.get_task_factory() is None and type(loop).create_task is not asyncio.BaseEventLoop.create_task:
        return loop.create_task(work, name=name, context=context)
    return asyncio.Task(work, loop=loop, name=name, context=context)


def task_that_cannot_exit[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Like `ensure_future`, but turn a SystemExit or KeyboardInterrupt from user code into a RuntimeError.

    asyncio would stop the event loop for those two exceptions.
    """
    if asyncio.isfuture(work) or not is_awaitable(work):
        return asyncio.ensure_future(work)  # raises TypeError if it is not awaitable
    steps: Coroutine[object, None, T] = work if isinstance(work, Coroutine) else as_coroutine(work)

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


def settle(future: asyncio.Future[None] | None) -> None:
    """Resolve a future, unless it is None or done."""
    if future is not None and not future.done():
        future.set_result(None)


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks that are not None, and wait for them. Their exceptions are discarded."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


class TaskSet:
    """Background tasks that need not be awaited. A failure is logged as the event `failed`."""

    __slots__ = ("_failed", "_log", "_tasks")

    def __init__(self, log: Logger, failed: str = "background task failed") -> None:
        self._log = log
        self._failed = failed
        self._tasks: dict[asyncio.Task[object], None] = {}  # an ordered set

    def spawn[T](self, work: Coroutine[object, None, T], name: str) -> asyncio.Task[T]:
        """Run `work` in a task that outlives its caller, until it finishes or the set is cancelled."""
        return self._add(new_task(work, name=name))

    def begin[T](self, work: Coroutine[object, None, T], name: str) -> asyncio.Task[T]:
        """Like `spawn`, but run `work` up to its first suspension now, in the caller's task."""
        context = copy_context()
        try:
            waits_for = context.run(work.send, None)
            rest = as_coroutine(_await_started(work, waits_for))
            rest.send(None)  # primes `_await_started`, without advancing `work`
        except StopIteration as end:
            rest = _result(end.value)
        return self._add(new_task(rest, name=name, context=context))

    def _add[T](self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    async def idle(self, timeout_s: float = math.inf) -> bool:
        """Wait until no task is running, including tasks that start during the wait. Returns False on timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self._tasks:
            left_s = deadline - loop.time()
            if left_s <= 0:
                return False
            await asyncio.wait(set(self._tasks), timeout=None if left_s == math.inf else left_s)
        return True

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        for task in self._tasks:
            task.cancel()

    async def close(self, grace_s: float = math.inf) -> int:
        """Cancel all tasks and wait for them. Returns how many are still running after `grace_s`.

        If a task of this set calls `close`, that task is not cancelled.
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

    def _ended(self, task: asyncio.Task[object]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._log.error(self._failed, task=task.get_name(), **failure_fields(error))


async def with_lazy_timeout[T](seconds: float, work: Coroutine[object, None, T]) -> T:
    """Await `work` under `asyncio.timeout(seconds)`, but set the timer only if `work` suspends.

    Use it on hot paths for I/O that is usually ready, where the timer would cost more than the work.
    """
    try:
        rest: Any = _await_started(work, work.send(None))
    except StopIteration as end:
        result: T = end.value
    else:
        rest.send(None)
        async with asyncio.timeout(seconds):
            result = await rest
    return result


async def _result[T](value: T) -> T:
    return value


@coroutine
def _await_started[T](work: Coroutine[object, None, T], yielded: object) -> Generator[object, object, T]:
    """Like `await work`, for a coroutine that was started with `send(None)` and is now suspended on `yielded`.

    Prime the result with `send(None)` before a task gets it. A generator that has not started cannot catch anything, so
    `work` would miss a cancellation that arrives before the task's first step.
    """
    # Priming stops at the first `yield`. The next step hands the task what `work` is already waiting for, and only
    # later steps resume `work`. An exception at any `yield` replaces the step, and is thrown into `work`.
    step: Callable[[], object] = lambda: yielded  # noqa: E731
    waits_for = None
    while True:
        try:
            yield waits_for
        except BaseException as error:  # noqa: BLE001 - it is thrown into the coroutine
            step = partial(work.throw, error)
        try:
            waits_for = step()
        except StopIteration as end:  # `work` has returned
            result: T = end.value
            return result
        step = partial(work.send, None)
