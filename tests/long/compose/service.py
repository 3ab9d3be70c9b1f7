"""The application that `stops` and `pid1` run: as a member, as workers, or in a web server."""

import asyncio
import os

from dbgrains import Cluster, Grain, State, oneway
from dbgrains.asgi import cluster_lifespan


class Page(Grain, transactional=False):
    views = State(int, default=0)

    async def record(self, work_s: float) -> None:
        await asyncio.sleep(work_s)
        self.views.value += 1
        self.views.save_later(within=3600)

    @oneway
    async def render(self) -> None:
        await asyncio.sleep(0.3)

    async def count(self) -> int:
        return self.views.value

    async def hang(self) -> None:
        sum(range(10**15))  # in C, so that no Python signal handler runs


def new_cluster():
    return Cluster(os.environ["CLUSTER"], kinds=[Page], redis=os.environ["DBGRAINS_REDIS"])


async def app(scope, receive, send):
    assert scope["type"] == "lifespan"
    await receive()
    async with cluster_lifespan(new_cluster, lame_duck_s=1)(app):
        await send({"type": "lifespan.startup.complete"})
        await receive()
    await send({"type": "lifespan.shutdown.complete"})
