"""Clients that hang up: what their requests wait for is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from starlette.requests import Request

    from dbgrains.asgi.protocols import Receive

T = TypeVar("T")

CLIENT_GONE: Final = 499
"""Status for a client that has hung up, as nginx logs it. Middlewares expect an answer to each request."""


async def while_connected(request: Request, call: Awaitable[T]) -> T:
    """Await `call`, as long as the client of `request` is there. If it hangs up the call is cancelled.

    The request then ends with the status 499. Its body must have been read, as it has in endpoints of FastAPI that take
    it as a parameter.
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
    """Wait until the client of a request has closed its connection. The request must have been read."""
    while (await receive())["type"] != "http.disconnect":
        pass
