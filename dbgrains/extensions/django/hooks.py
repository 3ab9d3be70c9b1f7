"""What other packages call. Imports nothing more in a process that has not configured Django."""

import asyncio
import sys
import weakref
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Final

from dbgrains.actor.process import Headers
from dbgrains.core.cluster.cluster import CoreCluster
from dbgrains.logs.logger import get_logger
lazy from dbgrains.extensions.django import routing, turns

STEP_TASK: Final = ContextVar[weakref.ref[asyncio.Task[object]] | None]("dbgrains_step_task", default=None)
"""The task of an async step, whose tasks share its session. A strong reference would be a cycle."""


log = get_logger(__name__)


def turn_context(cluster: CoreCluster, pool_size: int, single_thread: bool) -> Context:
    """A copy of the current context, in which `sync_to_async` uses the thread of its turn."""
    if not is_configured():
        return copy_context()
    return routing.turn_context(cluster, pool_size, single_thread)


def headers_of_blocking_call() -> Headers | None:
    if not is_configured():
        return None
    return turns.headers_of_blocking_call()


def run_and_close[T](step: Callable[[], T]) -> T:
    """Run a synchronous step. Ignores `CONN_MAX_AGE`, or each of the many step threads would keep a connection."""
    try:
        return step()
    finally:
        close_connections()


def close_connections() -> None:
    try:
        if is_configured() and "django.db" in sys.modules:
            sys.modules["django.db"].connections.close_all()
    except Exception as error:  # noqa: BLE001  a step that has committed must not be retried for this
        log.warning("failed to close a Django connection", error=repr(error))


def is_configured() -> bool:
    return "django.conf" in sys.modules and bool(sys.modules["django.conf"].settings.configured)
