"""Full topics and mailboxes: when publishers wait, and when a subscriber loses messages."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterIdentity,
    Props,
    SingleNodeIdentityLookup,
)
from dbgrains.actor.mailbox import bounded
from dbgrains.config import TopicsConfig
from dbgrains.errors import (
    TopicOverloadedError,
)
from dbgrains.pubsub.messages import (
    DeliveryReport,
    TopicMessage,
)
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import Guarantee
from dbgrains.pubsub.topics import Topics
from tests.support.topics import (
    QUICK,
    Chat,
    Collector,
    Number,
    SlowCollector,
    alone,
    several,
    user_kind,
)
from tests.support.waiting import until


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_small_mailbox_loses_nothing(guarantee: Guarantee):
    async with alone() as cluster:
        received: dict[str, list[int]] = {"news": [], "prices": []}

        class Slow:
            async def receive(self, context: Any) -> None:
                if (origin := TopicMessage.of(context)) is not None:
                    await asyncio.sleep(0)
                    received[origin.topic].append(context.message)

        pid = cluster.system.root.spawn(Props.from_producer(Slow).with_mailbox(bounded(3)))
        for topic in received:
            await cluster.subscribe(topic, pid, guarantee=guarantee)
        publisher = cluster.publisher()
        publishing = [publisher.publish_batch(topic, range(100), wait_for="delivered") for topic in received]
        results = await asyncio.gather(*publishing)

        assert [result.failures for result in results] == [(), ()]
        assert received == {"news": list(range(100)), "prices": list(range(100))}


async def test_publisher_sees_all_subscribers_lag():
    config = TopicsConfig(subscriber_timeout_s=5.0, backlog_count_max=10)
    async with alone(config, waits=False) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        publisher = cluster.publisher()
        for number in range(10):
            await publisher.publish("news", number)

        with pytest.raises(TopicOverloadedError, match="no subscriber has finished") as refused:
            await publisher.publish("news", 10)

        assert refused.value.retryable
        assert refused.value.retry_after_s > 0
        assert cluster.pubsub.statistics().refused == 1
        slow.go.set()
        await until(lambda: slow.count == 10)
        await publisher.publish("news", 10, wait_for="delivered")
        assert slow.messages == list(range(11))


async def test_backpressure_keeps_publisher_order():
    config = TopicsConfig(subscriber_timeout_s=5.0, backlog_count_max=10)
    async with alone(config) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        publisher = cluster.publisher()
        publishing = [asyncio.create_task(publisher.publish("news", number, timeout=30)) for number in range(500)]
        await until(lambda: sum(task.done() for task in publishing) == 10)

        slow.go.set()

        results = await asyncio.gather(*publishing)
        await until(lambda: slow.count == 500)
        assert slow.messages == list(range(500))
        assert [result.sequence for result in results] == list(range(1, 501))
        assert cluster.pubsub.statistics().refused == 0


async def test_blocked_publish_reaches_next_activation():
    async with alone(TopicsConfig(backlog_count_max=1)) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        publisher = cluster.publisher()
        await publisher.publish("news", 0)
        await until(lambda: slow.began)
        waiting = asyncio.create_task(publisher.publish("news", 1))
        topic = cluster.pubsub._runtime.topics["news"]
        dispatcher = topic.dispatcher
        await until(lambda: dispatcher.log.wait_queue)

        dispatcher.flights.reported(DeliveryReport(dispatcher.flights._last_id, True, (), ()))
        await topic._stop()  # in the event-loop iteration that frees capacity
        topic._cell.deactivate()
        published = await waiting
        slow.go.set()

        assert published.accepted == 1
        assert cluster.pubsub._runtime.topics["news"] is not topic
        await until(lambda: slow.messages == [0, 1])


async def test_backpressure_timeout_names_cause():
    config = TopicsConfig(subscriber_timeout_s=5.0, backlog_count_max=10)
    async with alone(config) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        publisher = cluster.publisher()
        await publisher.publish_batch("news", range(10))

        with pytest.raises(TopicOverloadedError, match=r"10 messages .* no subscriber .* for the 0\.\d+ s"):
            await publisher.publish("news", 10, timeout=0.2)

        assert cluster.pubsub.statistics().refused == 1
        slow.go.set()
        await publisher.publish("news", 11, wait_for="delivered")
        assert slow.messages == [*range(10), 11]


@pytest.mark.gate
async def test_one_lagging_subscriber_does_not_block():
    config = TopicsConfig(subscriber_timeout_s=5.0, backlog_count_max=10)
    async with alone(config) as cluster:
        slow, quick = SlowCollector(), Collector()
        await cluster.subscribe("news", slow)
        await cluster.subscribe("news", quick)
        publisher = cluster.publisher()

        for number in range(100):
            await publisher.publish("news", number)
            await until(lambda expected=number + 1: quick.count == expected)

        slow.go.set()
        await until(lambda: slow.count == 100)
        assert slow.messages == list(range(100))


async def test_subscriber_queue_has_byte_limit():
    config = TopicsConfig(subscriber_queue_bytes_max=1_000_000, redelivery_bytes_max=1_000_000)
    async with several(1, config=config) as cluster:
        (member,) = cluster.members
        once, at_least_once, quick = SlowCollector(), SlowCollector(), Collector()
        await member.subscribe("news", once)
        await member.subscribe("news", at_least_once, guarantee="at_least_once")
        await member.subscribe("news", quick)
        publisher = member.publisher()
        for number in range(30):
            await publisher.publish("news", Chat(f"{number}".zfill(100_000)))
            await until(lambda expected=number + 1: quick.count == expected)

        once.go.set()
        at_least_once.go.set()

        await until(lambda: at_least_once.messages[-1:] == quick.messages[-1:])
        assert once.messages == quick.messages[: once.count]
        assert once.count < 10
        assert at_least_once.count < 20
        assert member.pubsub.statistics().dead_lettered == 30 - at_least_once.count


async def test_overflow_is_counted_and_logged_once():
    config = TopicsConfig(subscriber_timeout_s=5.0, subscriber_queue_max=10)
    async with alone(config) as cluster:
        slow, quick = SlowCollector(), Collector()
        await cluster.subscribe("news", slow)
        await cluster.subscribe("news", quick)
        publisher = cluster.publisher()
        with capture_logs() as logs:
            for number in range(30):
                await publisher.publish("news", number)
            await until(lambda: quick.count == 30)

        slow.go.set()
        await until(lambda: slow.count == 10)
        await publisher.publish("news", 30, wait_for="delivered")

        assert slow.messages == [*range(10), 30]
        statistics = cluster.pubsub.statistics()
        assert (statistics.failed, statistics.gaps) == (20, 1)
        (warning,) = [log for log in logs if log["log_level"] == "warning"]
        assert (warning["event"], warning["sequence"]) == ("topic messages not delivered", 11)


@pytest.mark.slow
async def test_activation_limit_is_reported():
    topics = Topics(MemorySubscriberStore(), replace(QUICK, subscriber_timeout_s=0.1))
    config = ClusterConfig(activations_max=1)  # the topic itself takes the only slot
    lookup = SingleNodeIdentityLookup()
    async with Cluster("full", lookup=lookup, kinds=[user_kind({})], extensions=[topics], config=config) as cluster:
        await cluster.subscribe("news", ClusterIdentity("user", "1"), guarantee="at_most_once")

        result = await cluster.publisher().publish("news", Number(1), wait_for="delivered")

        assert result.failed == 1
        assert "not reached in time: request" in result.failures[0].text
        assert "activations_max" in result.failures[0].text
