"""Default handling of the lifespan and WebSocket protocols."""

from starlette.types import Receive, Scope, Send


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
