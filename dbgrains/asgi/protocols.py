"""ASGI type aliases, and default handling of the lifespan and WebSocket protocols."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]


async def is_http(scope: Scope, receive: Receive, send: Send) -> bool:
    """True for an HTTP request. Otherwise acknowledge the lifespan events or reject the WebSocket, and return False."""
    if scope["type"] == "http":
        return True
    if scope["type"] == "lifespan":
        while True:
            message = await receive()
            await send({"type": f"{message['type']}.complete"})
            if message["type"] == "lifespan.shutdown":
                return False
    await send({"type": "websocket.close", "code": 1000})  # closing before the accept sends a 403
    return False
