"""Large topic: subscribing and publishing with a million subscribers.

The subscribers are grains of one process, and the first message activates them. The baseline is the same run with
20,000 subscribers.
"""

import asyncio
import gc
import time
from typing import Final

import psutil

from benchmarks.fixtures.counter import QUICK, kinds
from benchmarks.harness.catalog import Effort
from benchmarks.harness.loop_probe import LoopProbe
from benchmarks.harness.own_process import figures_of, say_figures
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster
from dbgrains.config import ClusterConfig, TopicsConfig
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.model.identity import ClusterIdentity
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics

SUBSCRIBERS: Final = 1_000_000

USUAL: Final = 20_000

AT_ONCE: Final = 10_000
"""Subscriptions of one `gather`."""

MESSAGE: Final = b"x" * 16

TIMEOUT_S: Final = 900.0

MESSAGES: Final = 5


async def rows(effort: Effort) -> list[Row]:
    """Subscriptions, deliveries, memory, and the longest event-loop iteration."""
    subscribers = max(2 * USUAL, effort.operations(SUBSCRIBERS))
    many, few = await _measured(subscribers), await _measured(USUAL)
    grown = Target(ratio_at_least=0.5)
    of_many = f"{subscribers:,} subscribers"
    return [
        Row.of(f"subscriptions, {of_many}", many["subscribed"], "/s", grown, floor=few["subscribed"]),
        Row.of(
            f"first message to {of_many}", many["first"], "/s", grown, floor=few["first"], note="activates the grains"
        ),
        Row.of(f"next messages to {of_many}", many["next"], "/s", grown, floor=few["next"], note="deliveries"),
        Row.of(f"memory per subscriber, {of_many}", many["bytes"], "B", Target(ratio_at_most=1.5), floor=few["bytes"]),
        Row.of(
            f"longest loop iteration, {of_many}",
            many["step_ms"],
            "ms",
            Target(at_most=50.0),
            floor=few["step_ms"],
        ),
    ]


async def _measured(count: int) -> dict[str, float]:
    return await figures_of("benchmarks.topics.large_topic", count, timeout_s=4 * TIMEOUT_S)


async def _measure(subscribers: int) -> dict[str, float]:
    config = TopicsConfig(subscribers_max=subscribers, subscriber_timeout_s=60.0)
    probe = LoopProbe()
    async with Cluster(
        name="bench",
        lookup=SingleNodeIdentityLookup(),
        kinds=kinds(),
        config=ClusterConfig(activations_max=2 * subscribers),
        extensions=[Topics(MemorySubscriberStore(), config), probe],
    ) as cluster:
        publisher = cluster.publisher()

        async def publish(times: int) -> float:
            began = time.perf_counter()
            for _ in range(times):
                result = await publisher.publish("news", MESSAGE, wait_for="delivered", timeout=TIMEOUT_S)
                assert result.subscribers == subscribers and not result.failed, result
            return times * subscribers / (time.perf_counter() - began)

        gc.collect()
        before = psutil.Process().memory_info().rss
        probe.take()
        began = time.perf_counter()
        for start in range(0, subscribers, AT_ONCE):
            users = (ClusterIdentity(QUICK, f"user-{n}") for n in range(start, min(start + AT_ONCE, subscribers)))
            await asyncio.gather(
                *(cluster.subscribe("news", user, timeout=TIMEOUT_S, guarantee="at_most_once") for user in users)
            )
        subscribed = subscribers / (time.perf_counter() - began)
        probe.take()  # `gather` makes its tasks in one step, whatever they do
        first, later = await publish(1), await publish(MESSAGES)
        step = probe.take()
        gc.collect()
        return {
            "subscribed": subscribed,
            "first": first,
            "next": later,
            "bytes": (psutil.Process().memory_info().rss - before) / subscribers,
            "step_ms": 1e3 * (step.processor_s - step.collection_s),
        }


if __name__ == "__main__":
    say_figures(_measure)
