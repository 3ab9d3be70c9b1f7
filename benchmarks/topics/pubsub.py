"""Pub/sub: topic throughput and latency.

A batching producer publishes 16-byte messages to one topic. Rates count deliveries: messages times subscribers. Latency
is from publish to handler, one message at a time.
"""

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Any, Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.figure import Figure
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Result, Sample, interleave, measured
from benchmarks.topics.topic_latency import latency_cases, latency_rows
from benchmarks.topics.topic_member import CONFIG, topic_cluster
from dbgrains import Cluster, RedisSubscriberStore
from dbgrains.config import BatchingProducerConfig, RemoteConfig
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis

SIZES: Final = (1, 10, 100, 1000)
EACH: Final = (1, 3, 33, 333)
"""Subscribers on each of three members."""

VARIANTS: Final = {
    "at least once": "100 subscribers, at least once",
    "may wait": "100 subscribers, non-suspending await",
    "single": "1,000 subscribers, no batching",
}

NODES: Final = ("a", "b", "c")
DELIVERIES: Final = 60_000
BATCH: Final = 1_000
MESSAGE: Final = b"x" * 16
READY_TIMEOUT_S: Final = 120.0


async def rows(effort: Effort) -> list[Row]:
    """Deliveries per second on one and three members, and latencies."""
    results = await measure(effort)

    def row(title: str, case: str, at_least: float | None = None) -> Row:
        return Row.of(title, results[case].rate, "/s", Target(at_least=at_least))

    return [
        row("1 subscriber", "local 1", 100_000),
        *(row(f"{size:,} subscribers", f"local {size}", 300_000 if size >= 100 else None) for size in SIZES[1:]),
        Row.of("time per additional delivery", _per_extra_us(results), "µs", Target(at_most=2.0)),
        *(row(title, case) for case, title in VARIANTS.items()),
        *(row(f"{3 * each:,} subscribers on 3 members", f"three members {each}") for each in EACH),
        row("persistent topic, 1 subscriber", "kept", 50_000),
        row("persistent topic, replay", "kept, replay", 1_000_000 / 60),
        *latency_rows(results),
    ]


def _per_extra_us(results: dict[str, Result]) -> float:
    """The cost per message of an additional subscriber, from the two largest sizes."""
    few, many = SIZES[-2], SIZES[-1]
    rates = zip(results[f"local {few}"].rate.rounds, results[f"local {many}"].rate.rounds, strict=True)
    return Figure(1e6 * (many / many_rate - few / few_rate) / (many - few) for few_rate, many_rate in rates)


async def measure(effort: Effort) -> dict[str, Result]:
    """One process and three, in alternating rounds."""
    deliveries = effort.operations(DELIVERIES)
    async with AsyncExitStack() as stack:
        local = await stack.enter_async_context(_local())
        client = await stack.enter_async_context(_three_members())
        keeping = await stack.enter_async_context(_keeping())
        counts = {size: [0] for size in SIZES}
        sure, patient = [0], [0]
        for size in SIZES:
            for _ in range(size):
                await local.subscribe(f"to-{size}", _counting(counts[size]))
        for _ in range(100):
            await local.subscribe("at-least-once", _counting(sure), guarantee="at_least_once")
            await local.subscribe("may-wait", _counting_patiently(patient))
        kept = [0]
        await keeping.subscribe("kept", _counting(kept), guarantee="at_least_once")
        await _produced(keeping, "replayed", deliveries, 0, [0])
        latencies = await latency_cases({"local": local, "remote": client}, effort, READY_TIMEOUT_S)

        async def fan_out(topic: str, size: int, count: list[int]) -> Sample:
            messages = max(10, deliveries // size)
            return await measured(_produced(local, topic, messages, size, count), messages * size)

        async def single() -> Sample:
            messages = max(10, deliveries // 1000)
            return await measured(_published(local, "to-1000", messages, 1000, counts[1000]), messages * 1000)

        async def remotely(each: int) -> Sample:
            messages = max(10, deliveries // (3 * each))
            return await measured(_delivered(client, f"each-{each}", messages), messages * 3 * each)

        cases = [
            *(Case(f"local {size}", partial(fan_out, f"to-{size}", size, counts[size])) for size in SIZES),
            Case("at least once", lambda: fan_out("at-least-once", 100, sure)),
            Case("may wait", lambda: fan_out("may-wait", 100, patient)),
            Case("single", single),
            Case("kept", lambda: measured(_produced(keeping, "kept", deliveries, 1, kept), deliveries)),
            Case("kept, replay", lambda: measured(_replayed(keeping, "replayed", deliveries), deliveries)),
            *(Case(f"three members {each}", partial(remotely, each)) for each in EACH),
            *latencies,
        ]
        return await interleave(cases, rounds=effort.rounds)


# --- the clusters -----------------------------------------------------------------------------------------


@asynccontextmanager
async def _local() -> AsyncIterator[Cluster]:
    async with Cluster(
        name="bench", lookup=SingleNodeIdentityLookup(), extensions=[Topics(MemorySubscriberStore(), CONFIG)]
    ) as cluster:
        yield cluster


@asynccontextmanager
async def _keeping() -> AsyncIterator[Cluster]:
    """One member whose topics keep their messages in Redis."""
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster(
            name="bench",
            lookup=SingleNodeIdentityLookup(),
            remote=RemoteConfig.bind_to_localhost(),
            extensions=[Topics(RedisSubscriberStore(redis.url), CONFIG, keep={"*": timedelta(hours=1)})],
        ) as cluster,
    ):
        yield cluster


@asynccontextmanager
async def _three_members() -> AsyncIterator[Cluster]:
    """A client of three member processes with subscribers."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
        name = f"bench-{uuid.uuid4().hex[:8]}"

        async def start(node: str) -> MemberProcess:
            return await MemberProcess.start(
                "benchmarks.topics.topic_member",
                "--redis", redis.url, "--cluster", name, "--node", node, "--each", *map(str, EACH),
                ready_timeout_s=READY_TIMEOUT_S,
            )  # fmt: skip

        for process in await asyncio.gather(*map(start, NODES)):
            stack.push_async_exit(process)
        client = topic_cluster(redis.url, name, client=True)
        await client.start_client()
        stack.push_async_callback(client.shutdown)
        yield client


def _counting(count: list[int]) -> Callable[[Any], Awaitable[None]]:
    async def handler(context: Any) -> None:
        count[0] += 1

    return handler


def _counting_patiently(count: list[int]) -> Callable[[Any], Awaitable[None]]:
    async def ended() -> None:
        """What is awaited, and has ended already."""

    async def handler(context: Any) -> None:
        count[0] += 1
        await ended()

    return handler


# --- the work ---------------------------------------------------------------------------------------------


async def _produced(cluster: Cluster, topic: str, messages: int, size: int, count: list[int]) -> None:
    """By a batching producer, until all subscribers have all of it."""
    goal = count[0] + messages * size
    settings = BatchingProducerConfig(batch_size=BATCH, publish_timeout_s=60.0)
    async with cluster.batching_producer(topic, settings) as producer:
        last = None
        for number in range(messages):
            last = await producer.produce_wait(MESSAGE) if number % BATCH == 0 else producer.produce(MESSAGE)
            if number % BATCH == BATCH - 1:
                await last
        if last is not None:
            await last
    while count[0] < goal:
        await asyncio.sleep(0)


async def _replayed(cluster: Cluster, topic: str, messages: int) -> None:
    """Read what a topic has kept."""
    count = 0
    async for _ in cluster.messages(topic, start="first"):
        count += 1
        if count == messages:
            break


async def _delivered(cluster: Cluster, topic: str, messages: int) -> None:
    """By a batching producer that waits for the deliveries."""
    settings = BatchingProducerConfig(batch_size=BATCH, wait_for="delivered", publish_timeout_s=60.0, max_in_flight=4)
    async with cluster.batching_producer(topic, settings) as producer:
        futures = [await producer.produce_wait(MESSAGE) for _ in range(messages)]
        await asyncio.gather(*futures)


async def _published(cluster: Cluster, topic: str, messages: int, size: int, count: list[int]) -> None:
    """One by one, until all subscribers have all of it."""
    goal = count[0] + messages * size
    publisher = cluster.publisher()
    for _ in range(messages):
        await publisher.publish(topic, MESSAGE, timeout=60.0)
    while count[0] < goal:
        await asyncio.sleep(0)
