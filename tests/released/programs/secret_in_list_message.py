"""A topic's message is a list with a secret and an excluded field. Python and a web client read it."""

import asyncio
import socket
import sys
from datetime import timedelta
from typing import Any

import httpx
import structlog
import uvicorn
from pydantic import BaseModel, Field, RootModel, SecretStr

from dbgrains import Cluster, Topics
from dbgrains.asgi import gateway
from dbgrains.testing.redis_server import EmbeddedRedis


class User(BaseModel):
    name: str
    salary: int = Field(exclude=True)


class Changes(RootModel[list[Any]]):
    pass


async def main():
    topics = Topics(keep={"feed": timedelta(hours=1)})
    async with Cluster("site", redis=redis.url, messages=[Changes], extensions=[topics]) as cluster:
        await cluster.publisher().publish("feed", Changes([SecretStr("hunter2"), User(name="ada", salary=7)]))
        print((await anext(cluster.messages("feed", start="first"))).value)
        listener = socket.create_server(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/topics/feed?after=first"
        app = gateway(cluster, topics=["feed"])
        server = uvicorn.Server(uvicorn.Config(app, lifespan="off", ws="none", log_level="critical"))
        serving = asyncio.create_task(server.serve([listener]))
        async with httpx.AsyncClient(trust_env=False, timeout=30) as client, client.stream("GET", url) as events:
            print(await anext(line async for line in events.aiter_lines() if line.startswith("data:")))
        server.should_exit = True
        await serving


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with EmbeddedRedis(skip_quarantine=True) as redis:
    asyncio.run(main())
