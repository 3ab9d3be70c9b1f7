"""Poll for a condition with a timeout, instead of sleeping for a fixed time."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, Final

from dbgrains.config.durations import in_seconds
from dbgrains.util.introspection import source_text

WAIT_S: Final = 10.0
POLL_S: Final = 0.005


async def until(condition: Callable[[], Any | Awaitable[Any]], timeout: float | timedelta = WAIT_S) -> Any:
    """Poll `condition` (sync or async) until it is truthy, and return its value.

    Raises AssertionError after `timeout` seconds.
    """
    loop = asyncio.get_running_loop()
    timeout = in_seconds(timeout)
    deadline = loop.time() + timeout
    while True:
        found = condition()
        if inspect.isawaitable(found):
            try:
                async with asyncio.timeout_at(deadline + POLL_S):  # the last poll may start at the deadline
                    found = await found
            except TimeoutError:
                if loop.time() < deadline:
                    raise
                found = None
        if found:
            return found
        if loop.time() >= deadline:
            raise AssertionError(f"not true within {timeout:g} s: {_source_of(condition)} (last value: {found!r})")
        await asyncio.sleep(POLL_S)


def _source_of(condition: Callable[[], object]) -> str:
    """Return the condition's source code, for the failure message."""
    try:
        return " ".join(source_text(condition).split())
    except OSError, TypeError:
        return repr(condition)
