"""Subscribers are notified of missed messages, and redelivered messages are deduplicated."""

from typing import Any

import pytest

from dbgrains import PID, Cluster, ClusterIdentity, TopicGap
from dbgrains.config import TopicsConfig
from dbgrains.pubsub.messages import Content, Deliver, DeliveryReport
from dbgrains.pubsub.receiver import delivery
from tests.support.topics import (
    Chat,
    Collector,
    SlowCollector,
    ThrowingCollector,
    alone,
    spawn_inbox,
    user_kind,
)
from tests.support.waiting import until


async def _deliver(cluster: Cluster, subscriber: PID, sequence: int, *messages: int, epoch: int = 1) -> None:
    """Deliver messages as a topic does on redelivery, and wait for the report."""
    runtime = cluster.pubsub._runtime
    reports: list[DeliveryReport] = []
    content = Content(messages, None)
    deliver = Deliver("news", epoch, 1, sequence, content, (), (subscriber.id,), True, 2.0, runtime.address)
    runtime.delivery.take(deliver, reports.append)
    await until(lambda: any(report.rest_is_done for report in reports))


async def test_deduplication_ignores_batching():
    async with alone() as cluster:
        collector = Collector()
        pid = await cluster.subscribe("news", collector)
        await _deliver(cluster, pid, 1, 1, 2)
        await _deliver(cluster, pid, 3, 3, 4)

        await _deliver(cluster, pid, 1, 1, 2)
        await _deliver(cluster, pid, 3, 3, 4, 5)

        assert collector.messages == [1, 2, 3, 4, 5]


async def test_gap_is_reported_once_despite_failure():
    async with alone() as cluster:
        thrower = ThrowingCollector(lambda message: message == 7, times=2)
        pid = await cluster.subscribe("news", thrower)

        await _deliver(cluster, pid, 1, 1)
        for _ in range(3):
            await _deliver(cluster, pid, 7, 7)
        for _ in range(3):
            await _deliver(cluster, pid, 1, 1, epoch=2)

        assert thrower.messages == [1, 7, 1]
        assert cluster.pubsub.statistics().gaps == 2


async def test_dead_letter_is_no_gap():
    config = TopicsConfig(retry_min_s=0.01, retry_max_s=0.01, deliveries_max=2)
    async with alone(config) as cluster:
        thrower = ThrowingCollector(lambda message: message == 2)
        await cluster.subscribe("news", thrower, guarantee="at_least_once")

        for number in (1, 2, 3, 4):
            await cluster.publisher().publish("news", number, wait_for="delivered")

        assert (thrower.messages, thrower.thrown) == ([1, 3, 4], 2)
        assert cluster.pubsub.statistics().gaps == 0


@pytest.mark.parametrize("subscriber", ["actor", "grain"])
async def test_resubscribing_causes_no_gap(subscriber: str):
    inbox: dict[str, list[Any]] = {}
    async with alone(kinds=(user_kind(inbox),)) as cluster:
        who = spawn_inbox(cluster)[0] if subscriber == "actor" else ClusterIdentity("user", "1")
        publisher = cluster.publisher()

        for _ in range(2):
            await cluster.subscribe("news", who, guarantee="at_most_once")
            await publisher.publish("news", Chat("for it"), wait_for="delivered")
            await cluster.unsubscribe("news", who)
            await publisher.publish("news", Chat("for others"), wait_for="delivered")

        assert cluster.pubsub.statistics().gaps == 0


async def test_position_lasts_for_activation(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(delivery, "SWEEP_INTERVAL_S", 0.0)
    inbox: dict[str, list[Any]] = {}
    async with alone(kinds=(user_kind(inbox),)) as cluster:
        grain = ClusterIdentity("user", "1")
        await cluster.subscribe("news", grain, guarantee="at_most_once")
        await cluster.publisher().publish("news", Chat("first"), wait_for="delivered")
        pid = await cluster.get("1", "user")
        deliverer = cluster.pubsub._runtime.delivery

        for _ in range(3):
            list(deliverer.tick())
        await _deliver(cluster, pid, 1, 1, epoch=2**62)
        gaps = cluster.pubsub.statistics().gaps
        await cluster.system.root.stop_and_wait(pid)
        for _ in range(3):
            list(deliverer.tick())

        assert gaps == 1
        assert not deliverer._inboxes


async def test_stuck_subscriber_sees_no_gap():
    async with alone(TopicsConfig(subscriber_timeout_s=0.1)) as cluster:
        slow, gaps, publisher = SlowCollector(), list[TopicGap](), cluster.publisher()
        await cluster.subscribe("news", slow, on_gap=gaps.append)
        await publisher.publish_batch("news", range(10), wait_for="delivered")

        slow.go.set()
        await until(lambda: not cluster.pubsub.statistics().lag)
        await publisher.publish("news", 10, wait_for="delivered")

        assert slow.messages == list(range(11))
        assert gaps == []
