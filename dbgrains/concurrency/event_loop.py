"""The event loop that dbgrains creates when it owns the process or the thread."""

import asyncio
import sys
from collections.abc import Callable

lazy import uvloop


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return the event loop factory for members: uvloop, except on Windows."""
    if sys.platform == "win32":
        return asyncio.new_event_loop
    return uvloop.new_event_loop
