"""A transactional method of a large grain reads one map entry, and raises ValueError."""

import asyncio
import sys

import redis.asyncio
import structlog

from dbgrains import Cluster, Grain, GrainError, RemoteConfig, State, StateMap
from dbgrains.testing.redis_server import EmbeddedRedis

CALLS = 20
PLAN_BYTES = 500_000


class Hall(Grain, transactional=True):
    plan = State(str, default="")
    seats = StateMap(str, str)

    async def draw(self) -> None:
        self.plan.value = "x" * PLAN_BYTES

    async def book(self, seat: str) -> None:
        if await self.seats.get(seat) is not None:
            raise ValueError("taken")
        await self.seats.put(seat, "booked")


async def main():
    async with (
        EmbeddedRedis(skip_quarantine=True) as server,
        redis.asyncio.from_url(server.url) as client,
        Cluster("theater", kinds=[Hall], redis=server.url, remote=RemoteConfig.bind_to_localhost()) as cluster,
    ):
        hall, errors = cluster.grain(Hall, "main", timeout=45), set()
        await hall.draw()
        await hall.book("a1")
        before = (await client.info("stats"))["total_net_output_bytes"]
        for _ in range(CALLS):
            try:
                await hall.book("a1")
            except GrainError as error:
                errors.add(error.type_name)
        read = (await client.info("stats"))["total_net_output_bytes"] - before
    print(*errors, "without reading the plan" if read < PLAN_BYTES else "after reading the plan")


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
asyncio.run(main())
