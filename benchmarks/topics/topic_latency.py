"""The latency cases of `pubsub`: from `publish` to the handlers of 1 and of 1,000 subscribers.

The next message is published when every subscriber has the previous one. All deliveries are pooled, so with 1,000
subscribers p99 is close to the wait of the last one. The topic is in the publisher's process (local) or in another one
(remote).
"""

import asyncio
import gc
from array import array
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter
from typing import Any, Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import Case, Result, Sample
from dbgrains import Cluster

SIZES: Final = (1, 1000)
MESSAGES: Final = {1: 1_000, 1000: 200}
PLACES: Final = ("local", "remote")


async def latency_cases(clusters: dict[str, Cluster], effort: Effort, timeout_s: float) -> list[Case]:
    """Subscribers for every size in both clusters, by where their topics are, and the work."""
    cases = []
    for size in SIZES:
        messages = max(10, int(MESSAGES[size] * effort.scale))
        for place, cluster in clusters.items():
            listeners = Listeners(size)
            for handler in listeners.handlers:
                await cluster.subscribe(f"latency-{size}", handler, timeout=timeout_s)
            cases.append(Case(f"latency {place} {size}", partial(listeners.published, cluster, messages)))
    return cases


def latency_rows(results: dict[str, Result]) -> list[Row]:
    """The median and the 99th percentile of each."""
    found = []
    for place in PLACES:
        for size in SIZES:
            result = results[f"latency {place} {size}"]
            subscribers = f"{size:,} subscriber{'s' if size > 1 else ''}"
            for name, fraction in (("p50", 0.5), ("p99", 0.99)):
                title = f"{name}, {place} topic, {subscribers}"
                found.append(Row.of(title, result.latency_us(fraction), "µs", Target()))
    return found


class Listeners:
    """Subscribers of one topic that note how long each message took to them."""

    def __init__(self, size: int) -> None:
        self.handlers = [self._handler() for _ in range(size)]
        self._latencies = array("d")  # a list of so many floats is work for the garbage collector
        self._missing = 0
        self._all_came = asyncio.Event()

    def _handler(self) -> Callable[[Any], Awaitable[None]]:
        async def handler(context: Any) -> None:
            self._latencies.append(perf_counter() - context.message)
            self._missing -= 1
            if not self._missing:
                self._all_came.set()

        return handler

    async def published(self, cluster: Cluster, messages: int) -> Sample:
        """By a topic."""
        publisher, topic = cluster.publisher(), f"latency-{len(self.handlers)}"

        async def publish() -> None:
            await publisher.publish(topic, perf_counter(), timeout=60.0)

        return await self._clocked(publish, messages)

    async def _clocked(self, send: Callable[[], Awaitable[None]], messages: int) -> Sample:
        self._latencies = array("d")
        gc.collect()
        started = perf_counter()
        for _ in range(messages):
            self._missing = len(self.handlers)
            self._all_came.clear()
            await send()
            await self._all_came.wait()
        return Sample(messages, perf_counter() - started, latencies_s=self._latencies)
