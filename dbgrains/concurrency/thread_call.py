"""ThreadCall: a coroutine that runs on the event loop of another thread.

`asyncio.run_coroutine_threadsafe` does the same, but is not safe if Ctrl-C or a signal handler raises an exception in
the waiting thread:

* Its future takes a lock in Python code. The exception can leave that lock held, which blocks the event loop.
* The waiting thread frees the task. That runs a callback in which Python ignores exceptions, so the signal is lost.
"""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress

from dbgrains.concurrency.tasks import new_task


class ThreadCall[T]:
    """One coroutine that one thread may wait for. Only the event loop touches its task."""

    __slots__ = ("_ended", "_error", "_is_cancelled", "_is_done", "_loop", "_result", "_task", "_work")

    def __init__(self, work: Coroutine[object, None, T], loop: asyncio.AbstractEventLoop) -> None:
        if not asyncio.iscoroutine(work):
            raise TypeError(f"expected a coroutine, found {type(work).__name__}")
        self._work = work
        self._loop = loop
        self._task: asyncio.Task[T] | None = None
        self._result: T
        self._error: BaseException | None = None
        self._is_cancelled = False
        self._is_done = False
        self._ended = threading.Lock()
        """Held until the coroutine has finished. Unlike an Event, a bare lock runs no Python code to interrupt."""
        self._ended.acquire()

    def start(self) -> None:
        """Submit the coroutine to the event loop. Raises RuntimeError if the loop is closed."""
        self._loop.call_soon_threadsafe(self._begin)

    def result(self) -> T:
        """Block until the coroutine has finished. Raises its exception, or `concurrent.futures.CancelledError`."""
        self._ended.acquire()
        if self._error is not None:
            raise self._error
        return self._result

    def cancel(self) -> None:
        """Request cancellation, without waiting for it."""
        if not self._is_done:
            self._is_cancelled = True
            with suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._cancel_task)

    def _begin(self) -> None:
        self._task = new_task(self._work, loop=self._loop)
        self._task.add_done_callback(self._end)
        if self._is_cancelled:
            self._task.cancel()

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _end(self, task: asyncio.Task[T]) -> None:
        self._task = None
        self._error = CancelledError() if task.cancelled() else task.exception()
        if self._error is None:
            self._result = task.result()
        self._is_done = True
        self._ended.release()
