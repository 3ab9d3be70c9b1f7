"""Cancel a call when its HTTP client disconnects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from starlette.requests import Request

    from dbgrains.asgi.protocols import Receive

T = TypeVar("T")

CLIENT_GONE: Final = 499
"""nginx's status for a client that disconnected. Middleware expects a response to every request."""


async def while_connected(request: Request, call: Awaitable[T]) -> T:
    """Await `call`, and cancel it if the client of `request` disconnects.

    After a disconnect, the request ends with status 499. The request body must already have been read, as it is in
    FastAPI endpoints that take the body as a parameter.
    """
    from starlette.exceptions import HTTPException

    answering = asyncio.ensure_future(call)
    gone = asyncio.ensure_future(client_gone(request.receive))
    try:
        await asyncio.wait((answering, gone), return_when=asyncio.FIRST_COMPLETED)
        if answering.done():
            return answering.result()
        raise HTTPException(CLIENT_GONE, "Client Closed Request")  # older Starlette has no phrase for this status
    finally:
        gone.cancel()
        answering.cancel()


async def client_gone(receive: Receive) -> None:
    """Wait until the client disconnects. The request body must already have been read."""
    while (await receive())["type"] != "http.disconnect":
        pass
