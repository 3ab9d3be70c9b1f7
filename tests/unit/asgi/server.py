"""An ASGI application behind uvicorn, in the process of the test."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import uvicorn

from dbgrains.testing.redis_server import free_port
from tests.support.waiting import until


@asynccontextmanager
async def a_server(app: Any, root_path: str = "") -> AsyncIterator[str]:
    """Serve an application on a real server, and yield its URL."""
    server = uvicorn.Server(uvicorn.Config(app, port=free_port(), log_level="warning", root_path=root_path))
    serving = asyncio.create_task(server.serve())
    await until(lambda: server.started)
    try:
        yield f"http://127.0.0.1:{server.config.port}"
    finally:
        server.should_exit = True
        await serving
