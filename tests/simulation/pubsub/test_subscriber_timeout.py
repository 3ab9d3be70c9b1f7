"""At-most-once subscribers with a turn that takes longer than `subscriber_timeout_s`, in virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import ClusterConfig, Grain, TopicGap, TopicsConfig
from dbgrains.testing.simulation.simulation import Simulation
from tests.support.parameters import thorough_after_first
from tests.support.simulation import topic_stage
from tests.support.topics import SlowCollector

pytestmark = pytest.mark.slow

TOPICS = pytest.mark.parametrize("topic", ["news", "kept"])

SMALL = TopicsConfig(backlog_count_max=100, subscriber_queue_max=200)


def delivery_counts(
    seed: int,
    work: Callable[[Any], Coroutine[Any, Any, None]],
    *kinds: Any,
    config: TopicsConfig | None = None,
    cluster_config: ClusterConfig | None = None,
    in_client: bool = False,
) -> tuple[int, int, int]:
    """Run `work`, wait for half a minute, and return what all processes count as delivered, as failed, and as gaps."""
    counts: list[Any] = []

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        nodes = [await simulation.add_member("a")]
        if in_client:
            nodes.append(await simulation.add_client("c"))
        await nodes[-1].process.run(work(nodes[-1].cluster))
        await simulation.sleep(30)
        counts.extend(node.cluster.pubsub.statistics() for node in nodes)

    Simulation(topic_stage(*kinds, topics=config, config=cluster_config), seed=seed).run(scenario)
    assert not any(one.lag for one in counts)
    return sum(one.delivered for one in counts), sum(one.failed for one in counts), sum(one.gaps for one in counts)


async def publish_hundreds(cluster: Any, topic: str, batches: int) -> None:
    """Publish the numbers from 0 on, and wait for the result of each hundred."""
    for first in range(0, 100 * batches, 100):
        await cluster.publisher().publish_batch(topic, range(first, first + 100), wait_for="delivered")


@pytest.mark.thorough
@TOPICS
@pytest.mark.parametrize("in_client", [False, True])
def test_stuck_subscriber_is_reported_without_loss(seed: int, topic: str, *, in_client: bool):
    slow = SlowCollector()

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, slow)
        for first in (0, 100, 200):
            batch = range(first, first + 100)
            result = await cluster.publisher().publish_batch(topic, batch, wait_for="delivered", timeout=6)
            (failure,) = result.failures
            assert (failure.sequence, failure.count, failure.error_type) == (first + 1, 100, "RequestTimeoutError")
        await asyncio.sleep(400)  # the topic becomes idle, and is deactivated
        slow.go.set()
        await cluster.publisher().publish(topic, 300)

    with capture_logs() as logs:
        counts = delivery_counts(seed, work, in_client=in_client)

    assert slow.messages == list(range(301))
    assert counts == (301, 0, 0)
    assert {log["event"] for log in logs if log["log_level"] == "warning"} == {"subscriber hangs"}


@TOPICS
def test_long_call_loses_no_message(seed: int, topic: str):
    got: list[int] = []

    class Agent(Grain):
        async def think(self) -> None:
            await asyncio.sleep(20)

        async def on_receive(self, number: int) -> None:
            got.append(number)

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, agent := cluster.grain(Agent, "1"), guarantee="at_most_once")
        await asyncio.gather(agent.think(), publish_hundreds(cluster, topic, 3), return_exceptions=True)

    counts = delivery_counts(seed, work, Agent)

    assert got == list(range(300))
    assert counts == (300, 0, 0)


@TOPICS
@pytest.mark.parametrize("config", [SMALL, TopicsConfig(subscriber_queue_bytes_max=250_000)], ids=["count", "bytes"])
def test_overflow_drops_only_newest(seed: int, topic: str, config: TopicsConfig):
    slow, gaps = SlowCollector(), list[TopicGap]()

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, slow, on_gap=gaps.append)
        for _ in range(2):  # the second time, its full capacity is available again
            slow.go.clear()
            for _ in range(5):
                await cluster.publisher().publish_batch(topic, [bytes(1000)] * 100, wait_for="delivered")
            assert cluster.pubsub.statistics().lag == 200
            slow.go.set()
            await cluster.publisher().publish(topic, b"", wait_for="delivered")

    counts = delivery_counts(seed, work, config=config)

    assert [(gap.sequence, gap.missing) for gap in gaps] == [(501, 300), (1002, 300)]
    assert counts == (402, 600, 2)


def test_recovery_restores_backpressure(seed: int):
    async def handler(context: Any) -> None:
        await asyncio.sleep(0.01 if context.message else 12)

    async def work(cluster: Any) -> None:
        await cluster.subscribe("news", handler)
        for number in range(1000):
            await cluster.publisher().publish("news", number, timeout=30)

    assert delivery_counts(seed, work, config=SMALL) == (1000, 0, 0)


def test_cycle_through_full_topic_loses_nothing(seed: int):
    noted: list[int] = []

    class Source(Grain):
        async def announce(self) -> None:
            for number in range(150):
                await self.context.cluster.publisher().publish("news", number, timeout=30)

        async def note(self, number: int) -> None:
            noted.append(number)

    async def work(cluster: Any) -> None:
        async def handler(context: Any) -> None:
            await cluster.grain(Source, "1").note(context.message)

        await cluster.subscribe("news", handler)
        await cluster.grain(Source, "1").announce()

    delivery_counts(seed, work, Source, config=SMALL, cluster_config=ClusterConfig(request_timeout_s=30))

    assert noted == list(range(150))


@TOPICS
def test_missing_responses_cause_no_stall_or_gap(seed: int, topic: str):
    senders: dict[int, Any] = {}

    async def handler(context: Any) -> None:
        senders[context.message] = context.sender

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, handler)
        await publish_hundreds(cluster, topic, 3)
        senders[0].reply("late")

    counts = delivery_counts(seed, work)

    assert list(senders) == list(range(300))
    assert counts == (1, 0, 0)


@TOPICS
def test_errors_around_long_turn_are_counted_once(seed: int, topic: str):
    async def handler(context: Any) -> None:
        if context.message in (1, 3, 150):
            raise ValueError("cannot bear it")
        await asyncio.sleep(20 if context.message == 2 else 0)

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, handler)
        await publish_hundreds(cluster, topic, 3)

    assert delivery_counts(seed, work) == (297, 3, 0)


@TOPICS
def test_deactivation_losses_are_counted(seed: int, topic: str):
    got: list[int] = []

    class Agent(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if number == 0:
                await asyncio.sleep(12)
                self.context.deactivate()

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, cluster.grain(Agent, "1"), guarantee="at_most_once")
        await publish_hundreds(cluster, topic, 4)

    delivered, failed, _ = delivery_counts(seed, work, Agent)

    assert got == sorted({*got, *range(200, 400)})
    assert (delivered, failed) == (len(got), 400 - len(got))


@TOPICS
@pytest.mark.parametrize("in_client", thorough_after_first([False, True]))
@pytest.mark.parametrize("end", thorough_after_first(["unsubscribe", "shutdown"]))
def test_backlog_at_stop_is_counted_as_lost(seed: int, topic: str, end: str, *, in_client: bool):
    slow = SlowCollector()

    async def work(cluster: Any) -> None:
        await cluster.subscribe(topic, slow)
        await publish_hundreds(cluster, topic, 3)
        await (cluster.shutdown() if end == "shutdown" else cluster.unsubscribe(topic, slow))
        slow.go.set()

    with capture_logs() as logs:
        _, failed, _ = delivery_counts(seed, work, in_client=in_client)

    assert (slow.began, failed) == (1, 300)
    assert "topic messages not delivered" in {log["event"] for log in logs}
