"""A thread pool that does not keep the process alive.

Python joins the threads of every `ThreadPoolExecutor` at exit, without a timeout. This pool is for work that may be
abandoned instead, because another process repeats it.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import cast

type _Call = tuple[Callable[[], object], Future[object]]


class DaemonThreads:
    """Starts threads on demand and reuses them, so thread-local resources such as connections are reused too."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._changed = threading.Condition()
        """Guards the fields below."""
        self._queued: deque[_Call] = deque()
        self._started = 0
        self._idle = 0

    def submit(self, function: Callable[[], object]) -> Future[object]:
        """Run `function` when a thread is free, unless the future is cancelled first. The caller limits the queue."""
        result: Future[object] = Future()
        with self._changed:
            # A notified thread counts as idle until it takes its call, so each queued call reserves one idle thread.
            if len(self._queued) >= self._idle and self._started < self._threads_max:
                threading.Thread(target=self._work, name=f"{self._name} {self._started}", daemon=True).start()
                self._started += 1
            self._queued.append((function, result))
            self._changed.notify()
        return result

    def _work(self) -> None:
        while True:
            run_into(*self._next_call())

    def _next_call(self) -> _Call:
        with self._changed:
            self._idle += 1
            self._changed.wait_for(lambda: self._queued)
            self._idle -= 1
            return self._queued.popleft()


async def in_new_thread[T](function: Callable[[], T], name: str) -> T:
    """Like `asyncio.to_thread`, but without waiting for the default executor, which the application may keep busy."""
    result: Future[object] = Future()
    threading.Thread(target=run_into, args=(function, result), name=name, daemon=True).start()
    return cast("T", await asyncio.wrap_future(result))


def run_into(function: Callable[[], object], result: Future[object]) -> None:
    """Call `function`, unless `result` is cancelled, and complete `result` with its outcome."""
    if not result.set_running_or_notify_cancel():
        return
    try:
        result.set_result(function())
    except BaseException as error:  # noqa: BLE001  the future raises it
        result.set_exception(error)
