"""What any process may call. Load the other modules only if `is_django_configured`."""

import asyncio
import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from dbgrains.logs.logger import get_logger

STEP_TASK: Final = ContextVar[weakref.ref[asyncio.Task[object]] | None]("dbgrains_step_task", default=None)
"""The task of an async step, whose tasks share its session. A strong reference would be a cycle."""


log = get_logger(__name__)


def run_and_close[T](step: Callable[[], T]) -> T:
    """Run a synchronous step. Ignores `CONN_MAX_AGE`, or each of the many step threads would keep a connection."""
    try:
        return step()
    finally:
        close_connections()


def close_connections() -> None:
    try:
        if is_django_configured() and "django.db" in sys.modules:
            sys.modules["django.db"].connections.close_all()
    except Exception as error:  # noqa: BLE001  a step that has committed must not be retried for this
        log.warning("failed to close a Django connection", error=repr(error))


def is_django_configured() -> bool:
    return "django.conf" in sys.modules and bool(sys.modules["django.conf"].settings.configured)
