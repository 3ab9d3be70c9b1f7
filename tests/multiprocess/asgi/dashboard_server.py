"""A dashboard on a real port, whose API responses a test can replace."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import uvicorn

from dbgrains import Cluster, Grain, State
from dbgrains.asgi import dashboard
from dbgrains.testing.redis_server import free_port
from tests.support.waiting import until


class Order(Grain, listed=True, transactional=False):
    is_paid = State(bool, default=False)

    async def pay(self) -> None:
        await self.is_paid.save(True)

    async def on_receive(self, message: object) -> None: ...


@asynccontextmanager
async def served(
    answers: dict[str, Any],
    asked_in_vain: Callable[[], bool] = lambda: False,
    cluster: Cluster | None = None,
    **options: Any,
) -> AsyncIterator[str]:
    """The address of a dashboard. `answers` stubs responses of its API; other requests go to a real cluster.

    `asked_in_vain` is called for each request, and returns whether to leave it without a response.
    """
    async with cluster or Cluster("shop", kinds=[Order]) as started:
        pages = dashboard(started, login=lambda scope: "ops", **options)

        async def app(scope: Any, receive: Any, send: Any) -> None:
            found = answers.get(scope["path"].removeprefix("/api/").replace("activity", "cluster"))
            if "/api/" in scope["path"] and asked_in_vain():
                for connection in list(server.server_state.connections):
                    connection.transport.abort()
            elif found is None:
                await pages(scope, receive, send)
            else:
                await send({"type": "http.response.start", "status": 200, "headers": []})
                await send({"type": "http.response.body", "body": msgspec.json.encode(found)})

        port = free_port()
        server = uvicorn.Server(uvicorn.Config(app, port=port, log_level="critical", lifespan="off"))
        serving = asyncio.create_task(server.serve())
        await until(lambda: server.started)
        try:
            yield f"http://127.0.0.1:{port}/"
        finally:
            server.should_exit = True
            await serving
