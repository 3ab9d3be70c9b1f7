"""Delivery does not block the event loop, however many topics and subscribers a process has."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from time import sleep, thread_time
from typing import Any

import pytest

from dbgrains import ClusterIdentity, ClusterKind, Props
from dbgrains.actor.messages import Started
from tests.support.topics import QUICK, Number, alone, user_kind

pytestmark = pytest.mark.slow

PAUSE_MAX_S = 0.05


@asynccontextmanager
async def longest_step() -> AsyncIterator[list[float]]:
    """Measure the CPU time of the longest event-loop iteration in the block. The result is available on exit."""
    longest = [0.0]

    async def watch() -> None:
        while True:
            since = thread_time()
            await asyncio.sleep(0)
            longest[0] = max(longest[0], thread_time() - since)

    gc.collect()
    gc.disable()  # its pauses are not under test
    watcher = asyncio.create_task(watch())
    await asyncio.sleep(0)
    try:
        yield longest
        await asyncio.sleep(0)
    finally:
        watcher.cancel()
        gc.enable()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("topics", "subscribers"), [(400, 10), (4, 1_000)], ids=["many topics", "many subscribers of each"]
)
async def test_topics_yield_to_event_loop(topics: int, subscribers: int):
    inbox: dict[str, list[Any]] = {}
    async with alone(kinds=(user_kind(inbox),)) as cluster:
        publisher = cluster.publisher()
        for topic in range(topics):
            some = (
                cluster.subscribe(f"t{topic}", ClusterIdentity("user", str(n)), guarantee="at_most_once")
                for n in range(subscribers)
            )
            await asyncio.gather(*some)

        for round_number in range(2):  # first to inactive grains, then to active ones
            inbox.clear()
            began = thread_time()
            async with longest_step() as longest:
                publishes = (publisher.publish(f"t{n}", Number(n), wait_for="delivered") for n in range(topics))
                await asyncio.gather(*publishes)

            assert sum(map(len, inbox.values())) == topics * subscribers
            assert longest[0] < PAUSE_MAX_S, f"of {thread_time() - began:.3f} s in round {round_number}"


async def test_delivery_does_not_await_all_lookups():
    seen: list[str] = []

    class User:
        async def receive(self, context: Any) -> None:
            if isinstance(context.message, Started | Number):
                seen.append(type(context.message).__name__)

    kind = ClusterKind("user", Props.from_producer(User))
    async with alone(kinds=(kind,)) as cluster:
        await asyncio.gather(
            *(
                cluster.subscribe("news", ClusterIdentity("user", str(n)), guarantee="at_most_once")
                for n in range(3_000)
            )
        )

        await cluster.publisher().publish("news", Number(1), wait_for="delivered")

    assert seen.count("Number") == 3_000
    assert seen.index("Number") < 1_000


@pytest.mark.thorough  # it depends on real time
async def test_queued_subscriber_is_not_stuck():
    def compute() -> None:
        sleep(0.001)  # in total, far longer than `subscriber_timeout_s`

    async def handle(context: Any, number: int) -> None:
        compute()

    async with alone(config=replace(QUICK, subscriber_timeout_s=0.2)) as cluster:
        await asyncio.gather(*(cluster.subscribe("news", partial(handle, number=n)) for n in range(1_000)))

        async with longest_step():  # without the garbage collector, whose pause would count against one subscriber
            result = await cluster.publisher().publish("news", Number(1), wait_for="delivered", timeout=30.0)

    assert (result.subscribers, result.failed) == (1_000, 0)
