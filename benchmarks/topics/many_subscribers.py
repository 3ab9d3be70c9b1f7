"""Many subscribers: throughput and event-loop lag with 100,000 or more subscribers on one member.

One message is published to all topics concurrently. The longest event-loop iteration matters because leases are renewed
on that loop. The baseline is one topic with 1,000 subscribers.
"""

import asyncio
import statistics
from collections.abc import Awaitable, Callable
from typing import Any, Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.loop_probe import LoopProbe
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Sample, measured
from benchmarks.topics.topic_member import CONFIG
from dbgrains import Cluster
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.topics import Topics

USUAL: Final = (1, 1_000)

SHAPES: Final = ((5_000, 20), (50, 5_000), (1, 100_000))
"""Topics, and subscribers of each."""

MESSAGE: Final = b"x" * 16

TIMEOUT_S: Final = 300.0

AT_ONCE: Final = 10_000


async def rows(effort: Effort) -> list[Row]:
    """Deliveries per second, and the longest event-loop iteration."""
    usual, _ = await _measured(USUAL, effort)
    found = []
    for topics, each in SHAPES:
        shape = max(1, int(topics * effort.scale)), each if topics > 1 else max(1_000, int(each * effort.scale))
        rate, step_s = await _measured(shape, effort)
        name = f"{shape[0]:,} topics × {shape[1]:,} subscribers"
        found += [
            Row.of(name, rate, "/s", Target(ratio_at_least=0.5), floor=usual, note="deliveries"),
            Row.of(f"{name}, longest loop iteration", 1e3 * step_s, "ms", Target(at_most=50.0)),
        ]
    return found


async def _measured(shape: tuple[int, int], effort: Effort) -> tuple[float, float]:
    """The median rate of all rounds, and their longest step."""
    topics, each = shape
    probe, count = LoopProbe(), [0]
    async with Cluster(
        name="bench",
        lookup=SingleNodeIdentityLookup(),
        extensions=[Topics(MemorySubscriberStore(), CONFIG), probe],
    ) as cluster:
        names = [f"topic-{number}" for number in range(topics)]
        wanted = [name for name in names for _ in range(each)]
        for start in range(0, len(wanted), AT_ONCE):
            subscribing = (
                cluster.subscribe(name, _counting(count), timeout=TIMEOUT_S) for name in wanted[start:][:AT_ONCE]
            )
            await asyncio.gather(*subscribing)
        publisher = cluster.publisher()

        async def publish() -> None:
            await asyncio.sleep(0.01)
            probe.take()  # the garbage was collected before this
            goal = count[0] + topics * each
            await asyncio.gather(*(publisher.publish(name, MESSAGE, timeout=TIMEOUT_S) for name in names))
            while count[0] < goal:
                await asyncio.sleep(0.001)

        samples, steps = list[Sample](), list[float]()
        for _ in range(effort.rounds + 1):
            samples.append(await measured(publish(), topics * each))
            steps.append(probe.take().processor_s)
        return statistics.median(sample.rate for sample in samples[1:]), max(steps[1:])


def _counting(count: list[int]) -> Callable[[Any], Awaitable[None]]:
    async def handler(context: Any) -> None:
        count[0] += 1

    return handler
