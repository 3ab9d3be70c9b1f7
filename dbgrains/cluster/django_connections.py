"""Closes Django's database connections after steps and turns. Does nothing in a process that has not configured Django.

Django has one connection per thread and database, and cleans it up only around a request. Grains query in two places:

* A synchronous step has a thread to itself, so `run_and_close` closes that thread's connections after it.
* Async queries and `sync_to_async` share one thread. `turn_context` directs them to `_QueryThread`, which learns from
  each call which turn has made it. So turns that do not query are not wrapped, and hooks and timers are covered too.
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from asyncio import current_task
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import Context, copy_context
from functools import cache, partial
from importlib import import_module
from operator import methodcaller
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple, TypeVar

from dbgrains.actor.scheduler.workers import WorkerPool
from dbgrains.logger import get_logger
from dbgrains.util.daemon_threads import run_into

IDLE_S: Final = 1.0
"""When an unused connection is closed. `DROP DATABASE`, at the end of `manage.py test`, waits 5 seconds for that."""

T = TypeVar("T")

log = get_logger(__name__)


def run_and_close(step: Callable[[], T]) -> T:
    """Run a synchronous step. Ignores `CONN_MAX_AGE`, or each of the many step threads would keep a connection."""
    try:
        return step()
    finally:
        _clean_up(methodcaller("close"))


def turn_context(workers: WorkerPool) -> Context:
    """A copy of the current context, in which `sync_to_async` uses the query thread."""
    context = copy_context()
    if _is_configured():
        # This is what `async with ThreadSensitiveContext()` does for each request of Django's ASGI handler.
        sync = import_module("asgiref.sync")
        scope = sync.ThreadSensitiveContext()
        sync.SyncToAsync.context_to_thread_executor[scope] = _QueryExecutor(workers)
        context.run(sync.SyncToAsync.thread_sensitive_context.set, scope)
    return context


class _QueryExecutor(Executor):
    """Passes the calls of one cluster's turns and tasks to the query thread."""

    def __init__(self, workers: WorkerPool) -> None:
        self._workers = weakref.ref(workers)  # its contexts hold the weak key under which asgiref stores `self`

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        task, workers = current_task(), self._workers()
        assert task is not None
        has_ended = task.done if workers is None else workers.end_check(task)
        call = _Call(partial(function, *args, **kwargs), Future(), task, has_ended)
        _query_thread(os.getpid()).calls.put(call)
        return call.result


class _Call(NamedTuple):
    function: Callable[[], object]
    result: Future[Any]
    task: object
    has_ended: Callable[[], bool]
    """Returns True once the turn or task that made the call has ended."""


class _QueryThread:
    """Runs calls in order, and cleans up the connections that their turns share.

    Turns interleave, so the end of one turn must not close a connection: another may have an open cursor on it, as in
    `aiterator()`, or an advisory lock. Overlapping turns therefore count as one request. Until the last one has ended,
    only a broken connection is replaced.
    """

    def __init__(self) -> None:
        self.calls: SimpleQueue[_Call] = SimpleQueue()
        """Each waiting turn or task has at most one call here."""
        self._users: OrderedDict[object, Callable[[], bool]] = OrderedDict()
        """`has_ended` of the latest call of each task. Only the thread uses it."""
        threading.Thread(target=self._serve, name="dbgrains django", daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                self._run(self.calls.get(timeout=IDLE_S if self._users else None))
            except Empty:
                if not self._is_in_use():
                    _clean_up(methodcaller("close"))

    def _run(self, call: _Call) -> None:
        _clean_up(_close_if_broken if self._is_in_use() else methodcaller("close_if_unusable_or_obsolete"))
        self._users[call.task] = call.has_ended
        run_into(call.function, call.result)

    def _is_in_use(self) -> bool:
        """Drop ended users up to the first running one, which goes last so that none pile up behind it."""
        while self._users:
            task, has_ended = self._users.popitem(last=False)
            if not has_ended():
                self._users[task] = has_ended
                return True
        return False


@cache
def _query_thread(pid: int) -> _QueryThread:
    """One per process, since threads do not survive a fork."""
    return _QueryThread()


def _close_if_broken(connection: Any) -> None:
    if connection.errors_occurred and connection.connection is not None and not connection.in_atomic_block:
        if connection.is_usable():
            connection.errors_occurred = False
        else:
            connection.close()


def _clean_up(close: Callable[[Any], object]) -> None:
    """Apply `close` to each connection of this thread."""
    if not _is_configured():
        return
    try:
        for connection in import_module("django.db").connections.all(initialized_only=True):
            close(connection)
    except Exception as error:  # noqa: BLE001  a step that has committed must not be retried for this
        log.warning("failed to close a Django connection", error=repr(error))


def _is_configured() -> bool:
    return "django.conf" in sys.modules and bool(import_module("django.conf").settings.configured)
