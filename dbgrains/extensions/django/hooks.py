"""What other packages call. Imports nothing more in a process that has not configured Django."""

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Final, TypeVar

from dbgrains.actor.process import Headers
from dbgrains.actor.system import ActorSystem

STEP_TASK: Final = ContextVar[weakref.ref[asyncio.Task[object]] | None]("dbgrains_step_task", default=None)
"""The task of an async step, whose tasks share its session. A strong reference would be a cycle."""

T = TypeVar("T")


def turn_context(system: ActorSystem, pool_size: int) -> Context:
    """A copy of the current context, in which `sync_to_async` uses the thread of its turn."""
    if not is_configured():
        return copy_context()
    from dbgrains.extensions.django import turns

    return turns.turn_context(system, pool_size)


def headers_of_blocking_call() -> Headers | None:
    if not is_configured():
        return None
    from dbgrains.extensions.django import turns

    return turns.headers_of_blocking_call()


def run_and_close(step: Callable[[], T]) -> T:
    if not is_configured():
        return step()
    from dbgrains.extensions.django import connections

    return connections.run_and_close(step)


def is_configured() -> bool:
    return "django.conf" in sys.modules and bool(sys.modules["django.conf"].settings.configured)
