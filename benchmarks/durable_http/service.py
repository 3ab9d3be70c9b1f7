"""What the systems of the durable HTTP benchmark have in common."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import structlog
import uvicorn

from dbgrains.testing.member_process import announce, parent_gone

COUNTERS: Final = 1000
READY_S: Final = 90.0

STEPS: Final = 3
WORKFLOW_PATH: Final = "/Chain/run"
"""A POST to this path runs a new workflow of `STEPS` steps, in every system that has workflows."""


@dataclass(frozen=True)
class Databases:
    """URLs of servers that fsync each write before they acknowledge it."""

    redis: str
    postgres: str


@dataclass(frozen=True)
class Service:
    """A running system that serves counters on loopback."""

    port: int
    path: str
    """A POST to this path increments a counter, once per `Idempotency-Key`. `%d` stands for the counter's number."""

    stored_total: Callable[[], Awaitable[int]]
    """Reads the sum of all counters from storage. It may stop the service."""


Start: TypeAlias = Callable[[Databases], AbstractAsyncContextManager[Service]]


async def serve(app: Any) -> None:
    """Serve `app` with uvicorn in a child process. Announce the port, and stop when the parent exits."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    server = uvicorn.Server(uvicorn.Config(app, http="httptools", log_level="warning", access_log=False))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve([listener]))
        while not server.started and not serving.done():
            await asyncio.sleep(0.01)
        if server.started:
            announce(port=listener.getsockname()[1])
            await asyncio.wait([serving, asyncio.create_task(parent_gone())], return_when=asyncio.FIRST_COMPLETED)
        server.should_exit = True
        await serving
