"""Cancel a call when its HTTP client disconnects."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

from starlette.exceptions import HTTPException
lazy from starlette.requests import Request
lazy from starlette.types import Receive

from dbgrains.concurrency.tasks import new_task

CLIENT_GONE: Final = 499
"""nginx's status for a client that disconnected. Middleware expects a response to every request."""

WATCH_AFTER_S: Final = 0.1
"""Delay before a task starts to watch for a disconnect. Most calls finish sooner, and need no task."""


async def while_connected[T](request: Request, call: Awaitable[T]) -> T:
    """Await `call`, and cancel it if the client of `request` disconnects.

    After a disconnect, the request ends with status 499. The request body must already have been read, as it is in
    FastAPI endpoints that take the body as a parameter.
    """
    watcher: asyncio.Task[None] | None = None

    async def cancel_on_disconnect() -> None:
        with suppress(Exception):  # some servers and middleware raise instead of reporting a disconnect
            await client_gone(request.receive)
        cancel_scope.reschedule(0)

    def start_watching() -> None:
        nonlocal watcher
        watcher = new_task(cancel_on_disconnect(), name="dbgrains disconnect watcher")

    timer = asyncio.get_running_loop().call_later(WATCH_AFTER_S, start_watching)
    cancel_scope = asyncio.timeout(None)
    try:
        async with cancel_scope:
            return await call
    except TimeoutError:
        if not cancel_scope.expired():  # raised by the call
            raise
        raise HTTPException(CLIENT_GONE, "Client Closed Request") from None
    finally:
        timer.cancel()
        if watcher is not None:
            watcher.cancel()


async def client_gone(receive: Receive) -> None:
    """Wait until the client disconnects. The request body must already have been read."""
    while (await receive())["type"] != "http.disconnect":
        pass
