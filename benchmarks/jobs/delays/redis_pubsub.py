"""The route through plain Redis pub/sub. `python -m benchmarks.jobs.delays.redis_pubsub URL` is the subscriber."""

import asyncio
import gc
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import uvloop
from redis.asyncio import BlockingConnectionPool, Redis

from benchmarks.fixtures.gc_threshold import THRESHOLD
from benchmarks.jobs.delays.load import CALLERS, TIMEOUT_S, Arrivals, Route
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone

CHANNEL: Final = "timestamps"
REQUESTS: Final = "collect"
REPLIES: Final = "delays"


@asynccontextmanager
async def start(url: str) -> AsyncIterator[Route]:
    """Run the subscriber."""
    pool = BlockingConnectionPool.from_url(url, max_connections=CALLERS, socket_timeout=TIMEOUT_S)
    async with await MemberProcess.start(__name__, url), Redis.from_pool(pool) as redis:

        async def collect(count: int) -> list[float]:
            await redis.publish(REQUESTS, count)
            _, reply = await redis.execute_command("BLPOP", REPLIES, 0)  # type: ignore[no-untyped-call]
            delays: list[float] = json.loads(reply)
            return delays

        yield Route(lambda _, sent_at: redis.publish(CHANNEL, sent_at), collect)


async def _receive(url: str) -> None:
    arrivals = Arrivals()

    async def listen() -> None:
        async for message in subscription.listen():
            if message["type"] == "subscribe":
                if message["data"] == 2:  # the number of subscribed channels
                    announce()
            elif message["channel"] == CHANNEL:
                arrivals.record(float(message["data"]))
            else:
                delays = await arrivals.collect(int(message["data"]))
                await redis.execute_command("RPUSH", REPLIES, json.dumps(delays))  # type: ignore[no-untyped-call]

    redis = Redis.from_url(url, decode_responses=True, socket_timeout=None)
    async with redis, redis.pubsub() as subscription, asyncio.TaskGroup() as tasks:
        await subscription.subscribe(CHANNEL, REQUESTS)
        listening = tasks.create_task(listen())
        await parent_gone()
        listening.cancel()


if __name__ == "__main__":
    gc.set_threshold(*THRESHOLD)  # because a member postpones collections too
    uvloop.run(_receive(sys.argv[1]))
