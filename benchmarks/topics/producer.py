"""Batching producer: messages per second from one process to a subscriber in another.

Each message has 16 bytes, and ends in a call of an async function. A round lasts until the last one has arrived.
*Stored* messages are also written to Redis, without fsync.

- **dbgrains:** a client's batching producer with default settings, and a member that hosts the topic and the
  subscriber. It packs many messages into each write. A stored topic is persistent, with at-least-once delivery.
- **redis-py, pipelined:** the synchronous client with hiredis sends 1,000 commands per round trip, one for each
  message. They are `PUBLISH`, or for stored messages `XADD`, whose subscriber needs no consumer group. The limit is the
  Python client, not Redis.
- **redis-py, packed by hand:** the application packs 1,000 messages into each command, and unpacks them. That is by far
  the fastest way, if every reader knows the format, and nobody needs a result, a position or a retry per message.
"""

import asyncio
import gc
import logging
import sys
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import msgspec
import structlog
import uvloop
from redis import Redis as BlockingRedis
from redis.asyncio import Redis

from benchmarks.fixtures.gc_threshold import THRESHOLD
from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Sample, interleave, measured
from dbgrains import Cluster, Topics
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis

MESSAGES: Final = 100_000
BATCH: Final = 1_000
MESSAGE: Final = b"x" * 16
LAST: Final = b"z" * 16
TIMEOUT_S: Final = 120

NOT_STORED: Final = "not stored"
STORED: Final = "stored"
PACKED: Final = " packed"
"""Ends the name of a channel or stream whose entries hold a batch."""

COUNTS: Final = "counts"
"""The Redis list in which a subscriber reports how many messages a round has brought."""


def _cluster(url: str, *, client: bool) -> Cluster:
    return Cluster("producer", redis=url, client=client, extensions=[Topics(keep={STORED: timedelta(hours=1)})])


async def rows(effort: Effort) -> list[Row]:
    """Delivered messages per second of each system."""
    batches = max(1, effort.operations(MESSAGES) // BATCH)
    async with (
        EmbeddedRedis(skip_quarantine=True) as server,
        await MemberProcess.start(__name__, server.url, "dbgrains"),
        await MemberProcess.start(__name__, server.url, "redis"),
        _cluster(server.url, client=True) as cluster,
        Redis.from_url(server.url, socket_timeout=None) as redis,
    ):
        blocking = BlockingRedis.from_url(server.url)  # it sends faster than the async client
        senders: dict[str, Callable[..., Awaitable[None]]] = {
            "dbgrains": partial(_produce, cluster),
            "redis-py, pipelined": lambda *what: asyncio.to_thread(_send_pipelined, blocking, *what),
            "redis-py, packed by hand": lambda *what: asyncio.to_thread(_send_packed, blocking, *what),
        }
        cases = [
            Case(f"{topic}: {system}", partial(_round, redis, partial(send, topic), batches))
            for topic in (NOT_STORED, STORED)
            for system, send in senders.items()
        ]
        with blocking:
            results = await interleave(cases, rounds=effort.rounds)
    return [Row.of(name, result.rate, "/s", Target()) for name, result in results.items()]


async def _round(redis: Any, send: Callable[[list[list[bytes]]], Awaitable[None]], count: int) -> Sample:
    batches = [[MESSAGE] * BATCH for _ in range(count)]
    batches[-1][-1] = LAST

    async def deliver() -> None:
        await send(batches)
        reply = await redis.blpop([COUNTS], TIMEOUT_S)
        if (arrived := reply and int(reply[1])) != count * BATCH:
            raise RuntimeError(f"{count * BATCH} messages were sent, but {arrived} arrived")

    return await measured(deliver(), count * BATCH)


async def _produce(cluster: Cluster, topic: str, batches: list[list[bytes]]) -> None:
    async with cluster.batching_producer(topic) as producer:
        for batch in batches:
            for message in batch:
                await producer.produce_wait(message)


def _send_pipelined(redis: Any, topic: str, batches: list[list[bytes]]) -> None:
    for batch in batches:
        pipeline = redis.pipeline(transaction=False)
        for message in batch:
            _command(pipeline, topic, message)
        pipeline.execute()


def _send_packed(redis: Any, topic: str, batches: list[list[bytes]]) -> None:
    for batch in batches:
        _command(redis, topic + PACKED, msgspec.msgpack.encode(batch))


def _command(redis: Any, topic: str, payload: bytes) -> Any:
    return redis.xadd(topic, {b"": payload}) if topic.startswith(STORED) else redis.publish(topic, payload)


# --- in a subscriber's process ----------------------------------------------------------------------------


class Subscriber:
    def __init__(self, redis: Any) -> None:
        self._redis = redis
        self._count = 0

    async def receive(self, message: bytes) -> None:
        self._count += 1
        if message == LAST:
            count, self._count = self._count, 0
            await self._redis.rpush(COUNTS, count)

    async def receive_from_redis(self, topic: bytes, payload: bytes) -> None:
        for message in msgspec.msgpack.decode(payload) if topic.endswith(PACKED.encode()) else (payload,):
            await self.receive(message)


async def _subscribe_to_topics(url: str, redis: Any) -> None:
    subscriber = Subscriber(redis)

    async def handle(context: Any) -> None:
        await subscriber.receive(context.message)

    async with _cluster(url, client=False) as cluster:
        await cluster.subscribe(NOT_STORED, handle)
        await cluster.subscribe(STORED, handle, guarantee="at_least_once")
        announce()
        await parent_gone()


async def _subscribe_to_redis(_: str, redis: Any) -> None:
    gc.set_threshold(*THRESHOLD)  # because a member postpones collections too
    subscriber = Subscriber(redis)

    async def listen() -> None:
        async for message in subscription.listen():
            await subscriber.receive_from_redis(message["channel"], message["data"])

    async def read_streams() -> None:
        positions = {STORED.encode(): b"0", (STORED + PACKED).encode(): b"0"}
        while True:
            for stream, entries in await redis.xread(positions, count=BATCH, block=0):
                for position, fields in entries:
                    positions[stream] = position
                    await subscriber.receive_from_redis(stream, fields[b""])

    async with redis.pubsub(ignore_subscribe_messages=True) as subscription, asyncio.TaskGroup() as tasks:
        await subscription.subscribe(NOT_STORED, NOT_STORED + PACKED)
        readers = [tasks.create_task(listen()), tasks.create_task(read_streams())]
        announce()
        await parent_gone()
        for reader in readers:
            reader.cancel()


async def _main(url: str, system: str) -> None:
    async with Redis.from_url(url, socket_timeout=None) as redis:
        await (_subscribe_to_topics if system == "dbgrains" else _subscribe_to_redis)(url, redis)


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(_main(*sys.argv[1:3]))
