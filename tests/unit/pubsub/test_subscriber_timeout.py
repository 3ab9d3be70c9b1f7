"""Subscribers that exceed `subscriber_timeout_s`."""

import asyncio
from time import perf_counter
from typing import Any

import pytest

from dbgrains.config import TopicsConfig
from dbgrains.pubsub.messages import (
    SubscriberFailing,
)
from dbgrains.pubsub.receiver import delivery
from dbgrains.pubsub.rules import TopicGap
from dbgrains.pubsub.subscription import Guarantee
from tests.support.topics import (
    Collector,
    SlowCollector,
    alone,
    several,
)
from tests.support.waiting import until


@pytest.mark.gate
async def test_slow_subscriber_delays_no_others():
    failing: list[SubscriberFailing] = []
    async with alone(TopicsConfig(subscriber_timeout_s=0.2)) as cluster:
        cluster.system.event_stream.subscribe(SubscriberFailing, failing.append)
        slow, quick = SlowCollector(), Collector()
        await cluster.subscribe("news", slow)
        await cluster.subscribe("news", quick)
        publisher = cluster.publisher()

        waiting = asyncio.create_task(publisher.publish("news", 1, wait_for="delivered"))
        await until(lambda: quick.count == 1)
        assert not waiting.done()
        result = await waiting

        (failure,) = result.failures
        assert failure.error_type == "RequestTimeoutError"
        for number in (2, 3):
            await publisher.publish("news", number, wait_for="delivered")
        assert quick.messages == [1, 2, 3]
        assert [event.timeouts for event in failing] == [1, 2, 3]
        slow.go.set()
        await until(lambda: cluster.pubsub.statistics().lag == 0)
        await publisher.publish("news", 4, wait_for="delivered")
        assert slow.messages == [1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_slow_burst_is_handled_once(guarantee: Guarantee):
    received: list[int] = []

    async def slow(context: Any) -> None:
        await asyncio.sleep(0.01)
        received.append(context.message)

    async with several(1, config=TopicsConfig(subscriber_timeout_s=0.25), client=True) as cluster:
        for process in (cluster.members[0], cluster.client):
            received.clear()
            pid = await process.subscribe("news", slow, guarantee=guarantee)
            publisher = process.publisher()
            single = [await publisher.publish("news", number) for number in range(40)]

            result = await publisher.publish_batch("news", range(40, 80), wait_for="delivered", timeout=30.0)

            assert (len(single), result.failed) == (40, 0)
            assert received == list(range(80))
            await process.unsubscribe("news", pid)


async def test_failures_before_timeout_are_reported():
    over = asyncio.Event()

    async def raises_then_hangs(context: Any) -> None:
        if context.message == "bad":
            raise ValueError("cannot bear it")
        if context.message == "hangs":
            await over.wait()

    async with alone(TopicsConfig(subscriber_timeout_s=0.1)) as cluster:
        await cluster.subscribe("news", raises_then_hangs)
        batch = ["good", "bad", "good", "hangs", "behind"]

        result = await cluster.publisher().publish_batch("news", batch, wait_for="delivered")

        over.set()
        (failure,) = result.failures
        assert (failure.sequence, failure.count) == (2, 3)
        assert cluster.pubsub.statistics().failed == 1  # the other two are only late


async def test_submillisecond_timeout_expires():
    async with alone(TopicsConfig(subscriber_timeout_s=0.0003)) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)

        result = await cluster.publisher().publish("news", "hangs", wait_for="delivered")

        slow.go.set()
        (failure,) = result.failures
        assert failure.text.endswith("handled 0 of 1 messages of 'news', and then timed out")


@pytest.mark.gate
async def test_skipped_subscriber_sees_gap():
    gaps: list[TopicGap] = []
    async with alone(TopicsConfig(subscriber_timeout_s=0.2, subscriber_queue_max=1)) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow, on_gap=gaps.append)
        publisher = cluster.publisher()
        for number in (1, 2, 3):
            await publisher.publish("news", number, wait_for="delivered")

        slow.go.set()
        await until(lambda: cluster.pubsub.statistics().lag == 0)
        await publisher.publish("news", 4, wait_for="delivered")

        assert slow.messages == [1, 4]
        assert [(gap.sequence, gap.missing) for gap in gaps] == [(4, 2)]
        assert cluster.pubsub.statistics().gaps == 1


@pytest.mark.gate
async def test_freeze_resets_subscriber_timeouts(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(delivery, "PAUSED_AFTER_S", 0.1)
    async with alone(TopicsConfig(subscriber_timeout_s=0.2)) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        publishing = asyncio.create_task(cluster.publisher().publish("news", "hello", wait_for="delivered"))
        await until(lambda: slow.began)

        since = perf_counter()
        while perf_counter() < since + 0.5:
            pass
        await asyncio.sleep(0)
        slow.go.set()

        assert (await publishing).failed == 0
