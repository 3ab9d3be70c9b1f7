"""Chooses the executor of `sync_to_async` for a cluster's turns, through internals of asgiref."""

import asyncio
import os
import re
import sys
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cache, partial
from importlib import import_module
from typing import Any, Final

from dbgrains.concurrency.daemon_threads import DaemonThreads
from dbgrains.core.cluster.cluster import CoreCluster
from dbgrains.core.cluster.internals import internals
from dbgrains.extensions.django.connections import close_if_broken, share_if_in_memory
from dbgrains.extensions.django.hooks import close_connections
from dbgrains.extensions.django.pool import IDLE_S
from dbgrains.extensions.django.turns import TurnExecutor, awaited_tasks_of
from dbgrains.logs.logger import get_logger

STARTER_WAIT_S: Final = 2.0
ASGIREF_MIN: Final = (3, 8, 1)

_SYNC: Final = import_module("asgiref.sync")
_HANDLER: Final = import_module("django.db").connections

log = get_logger(__name__)


def turn_context(cluster: CoreCluster, pool_size: int, single_thread: bool) -> Context:
    """A copy of the current context, in which `sync_to_async` uses the thread of its turn."""
    version: str = import_module("asgiref").__version__
    if tuple(map(int, re.findall(r"\d+", version))) < ASGIREF_MIN:
        hint = "upgrade asgiref to {}.{}.{} or newer".format(*ASGIREF_MIN)
        log.warning("grain calls under async_to_sync can time out with this asgiref", version=version, help=hint)
    if not _probe():
        log.warning("this asgiref may not keep turns apart", help="upgrade asgiref and dbgrains")
    executor: Executor = TurnExecutor(cluster.system, pool_size)
    if single_thread:
        executor = thread = _single_thread(os.getpid())
        thread.clusters.add(cluster)
        internals(cluster).hooks.on_close.append(partial(thread.leave, cluster))
    return _context_with(_executor_of_test() or executor)


def _context_with(executor: Executor) -> Context:
    # asgiref prefers the thread that waits in `async_to_sync`, so turns must not inherit the variable that holds it.
    # In 3.8, they would also share its mutable value. Writing the attribute in an empty context reveals the variable.
    excluded, executors = Context(), _SYNC.AsyncToSync.executors
    if not excluded.run(hasattr, executors, "current"):  # before 3.8, it belongs to the starting task, and must stay
        excluded.run(setattr, executors, "current", None)
        excluded.run(delattr, executors, "current")
    context, scope = Context(), _SYNC.ThreadSensitiveContext()
    for variable, value in copy_context().items():
        if variable not in excluded:
            context.run(variable.set, value)
    _SYNC.SyncToAsync.context_to_thread_executor[scope] = executor
    context.run(_SYNC.SyncToAsync.thread_sensitive_context.set, scope)
    return context


def _executor_of_test() -> Executor | None:
    """The thread that starts the cluster through `async_to_sync`, if it is in the transaction of a `TestCase`."""

    def share_connections() -> bool:
        wrappers = _HANDLER.all(initialized_only=True)
        for wrapper in wrappers:
            share_if_in_memory(wrapper)
        return any(block._from_testcase for wrapper in wrappers for block in wrapper.atomic_blocks)

    starter: Executor | None = getattr(_SYNC.AsyncToSync.executors, "current", None)
    if starter and ("django.test" in sys.modules or ":memory:" in [db["NAME"] for db in _HANDLER.settings.values()]):
        with suppress(RuntimeError, TimeoutError):  # that thread has stopped waiting, or is busy
            return starter if starter.submit(share_connections).result(STARTER_WAIT_S) else None
    return None


def _probe() -> bool:
    """True if `sync_to_async` reaches our executor, with the arguments that `TurnExecutor` reads."""
    submitted: list[object] = []

    class Recorder(Executor):
        def submit(self, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> Future[Any]:
            submitted.append(function)
            raise asyncio.InvalidStateError  # ends the coroutine below

    context, call = _context_with(Recorder()), _SYNC.sync_to_async(lambda: None)()
    with suppress(asyncio.InvalidStateError):
        context.run(call.send, None)
    context.run(call.close)  # or the garbage collector would copy its variables into whichever context is current
    return any(isinstance(awaited_tasks_of(function), list) for function in submitted)


class _SingleThread(Executor):
    """Runs all functions in one thread, whose connections stay open until the last cluster stops."""

    def __init__(self) -> None:
        self.clusters: set[CoreCluster] = set()
        self._thread = DaemonThreads(1, "dbgrains django")
        self._used_at = 0.0

    def submit(self, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return self._thread.submit(partial(self._run, partial(function, *args, **kwargs)))

    async def leave(self, cluster: CoreCluster) -> None:
        self.clusters.discard(cluster)
        if not self.clusters:
            self._thread.submit(close_connections)

    def _run(self, function: Callable[[], object]) -> object:
        for wrapper in _HANDLER.all(initialized_only=True):
            close_if_broken(wrapper, is_suspect=time.monotonic() - self._used_at >= IDLE_S)
        self._used_at = time.monotonic()
        return function()


@cache
def _single_thread(pid: int) -> _SingleThread:
    """One per process, since threads do not survive a fork."""
    return _SingleThread()
