"""Publishes with an idempotency key."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import (
    Grain,
    Topics,
)
from dbgrains.config import TopicsConfig
from dbgrains.errors import (
    ConfigError,
    DbgrainsError,
    GrainError,
    Outcome,
)
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.topics import (
    MESSAGES,
    QUICK,
    Chat,
    Number,
    SlowCollector,
    alone,
    several,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, end_topic, keeping


async def test_key_is_reusable_after_append_timeout(
    monkeypatch: pytest.MonkeyPatch,
):
    store = MemorySubscriberStore()
    async with keeping(store, config=replace(QUICK, backlog_count_max=1)) as cluster:
        append, is_there = store.log.append, asyncio.Event()

        async def waiting_append(*batch: Any) -> Changed:
            await is_there.wait()
            return await append(*batch)

        monkeypatch.setattr(store.log, "append", waiting_append)
        publisher = cluster.publisher()
        first = asyncio.create_task(publisher.publish("kept", Number(1)))
        waiting = asyncio.create_task(publisher.publish("kept", Number(2), idempotency_key="order 2"))
        await until(
            lambda: (topic := cluster.pubsub._runtime.dispatchers.get("kept")) is not None and topic.log.wait_queue
        )
        waiting.cancel()
        is_there.set()
        await first

        again = await publisher.publish("kept", Number(2), timeout=5, idempotency_key="order 2")

        assert again.sequence == 2


async def test_two_queued_publishes_with_one_key_are_stored_once(monkeypatch: pytest.MonkeyPatch):
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        append, is_there, publish = store.log.append, asyncio.Event(), cluster.publisher().publish

        async def waiting_append(*batch: Any) -> Changed:
            await is_there.wait()
            return await append(*batch)

        await publish("kept", Number(1))
        monkeypatch.setattr(store.log, "append", waiting_append)
        log = cluster.pubsub._runtime.dispatchers["kept"].log
        publishes = [asyncio.create_task(publish("kept", Number(2)))]
        for _ in range(2):
            await until(lambda: log.backlog[0] == len(publishes))
            cluster.pubsub._runtime.topics["kept"]._cell.hosted.idempotency_caches._caches.clear()  # as if evicted
            publishes.append(asyncio.create_task(publish("kept", Number(3), idempotency_key="order")))
        await until(lambda: log.backlog[0] == 3)
        is_there.set()

        assert [result.sequence for result in await asyncio.gather(*publishes)] == [2, 3, 3]


def test_custom_log_without_a_key_index_is_rejected():
    store = MemorySubscriberStore()
    store.log = object()

    with pytest.raises(ConfigError, match="has no `find_keys`"):
        Topics(store, keep=KEEP)


async def test_duplicate_publish_can_await_delivery():
    store, slow = MemorySubscriberStore(), SlowCollector()
    async with cluster_of(1, messages=MESSAGES, extensions=lambda: [Topics(store, QUICK, keep=KEEP)]) as cluster:
        publisher = cluster.members[0].publisher()
        await cluster.members[0].subscribe("kept", slow, guarantee="at_least_once")
        await publisher.publish("kept", Number(1), idempotency_key="order 1")

        asyncio.get_running_loop().call_later(0.05, slow.go.set)
        result = await publisher.publish("kept", Number(1), idempotency_key="order 1", wait_for="delivered")

        assert slow.go.is_set()
        assert (result.sequence, slow.messages) == (1, [Number(1)])


async def test_accepted_key_is_not_yet_delivered():
    topic, store, slow = "other", MemorySubscriberStore(), SlowCollector()
    async with cluster_of(
        1, client=True, messages=MESSAGES, extensions=lambda: [Topics(store, QUICK, keep=KEEP)]
    ) as cluster:
        publisher = cluster.client.publisher()
        await cluster.members[0].subscribe(topic, slow)
        await publisher.publish(topic, Number(1), idempotency_key="order 1")

        with pytest.raises(GrainError, match="published as #1") as refused:
            await publisher.publish(topic, Number(1), idempotency_key="order 1", wait_for="delivered")
        slow.go.set()
        results = [
            await publisher.publish(topic, Number(2), idempotency_key="order 2", wait_for=wait_for)
            for wait_for in ("delivered", "delivered", "accepted")
        ]

        assert refused.value.code == "idempotency_key_reused"
        assert [result.sequence for result in results] == [2, 2, 2]
        assert slow.messages == [Number(1), Number(2)]


def test_publish_during_suspension_is_stored_once(monkeypatch):
    store = MemorySubscriberStore()
    append = store.log.append

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        publish = member.cluster.publisher().publish

        async def while_suspended(*arguments: Any) -> Changed:
            monkeypatch.setattr(store.log, "append", append)
            member.cluster.pubsub._runtime.topics["kept"]._cell.fence.valid_until = 0.0  # until the next renewal
            return await append(*arguments)

        async def publish_until_accepted() -> int:
            await publish("kept", Number(0))
            monkeypatch.setattr(store.log, "append", while_suspended)
            while True:
                with suppress(DbgrainsError):
                    return (await publish("kept", Number(1), idempotency_key="one")).sequence
                await asyncio.sleep(1)

        assert await member.process.run(publish_until_accepted()) == 2

    stage = Stage(kinds=lambda _: [], messages=(Number,), extensions=lambda _: [Topics(store, keep=KEEP)])
    Simulation(stage).run(scenario)


async def test_key_conflict_survives_reactivation():
    store = MemorySubscriberStore()
    async with cluster_of(1, messages=MESSAGES, extensions=lambda: [Topics(store, QUICK, keep=KEEP)]) as cluster:
        await cluster.members[0].publisher().publish("kept", Number(1), idempotency_key="order")
    async with cluster_of(
        1, client=True, messages=MESSAGES, extensions=lambda: [Topics(store, QUICK, keep=KEEP)]
    ) as cluster:
        publish = cluster.client.publisher().publish
        with pytest.raises(GrainError) as refused:
            await publish("kept", Number(2), idempotency_key="order")

        assert (refused.value.code, refused.value.outcome) == ("idempotency_key_reused", Outcome.REJECTED)
        assert (await publish("kept", Number(1), idempotency_key="order")).sequence == 1
        assert (await publish("kept", Number(2))).sequence == 2


async def test_key_survives_local_reactivation():
    async with keeping() as cluster:
        publish = cluster.publisher().publish
        await publish("kept", Number(1), idempotency_key="one")
        await end_topic(cluster)

        again = await publish("kept", Number(1), idempotency_key="one")
        other = await publish("kept", Number(2), idempotency_key="two")

        assert (again.sequence, other.sequence) == (1, 2)


async def test_key_is_reusable_after_backpressure_timeout():
    async with alone(TopicsConfig(backlog_count_max=1)) as cluster:
        slow = SlowCollector()
        await cluster.subscribe("news", slow)
        publisher = cluster.publisher()
        await publisher.publish("news", 0)
        await until(lambda: slow.began)
        waiting = asyncio.create_task(publisher.publish("news", 1, idempotency_key="order 1"))
        line = cluster.pubsub._runtime.dispatchers["news"].log.wait_queue
        await until(lambda: line)
        waiting.cancel()
        slow.go.set()
        await until(lambda: not line)

        again = await publisher.publish("news", 1, timeout=5, idempotency_key="order 1")

        assert again.sequence == 2
        await until(lambda: slow.messages == [0, 1])


@pytest.mark.parametrize("is_alone", [True, False])
async def test_key_conflict_is_rejected(is_alone: bool):
    async with alone() if is_alone else several(1) as cluster:
        member = cluster if is_alone else cluster.members[0]
        publisher = member.publisher()

        first = await publisher.publish("news", Chat("tea"), idempotency_key="order 7")
        again = await publisher.publish("news", Chat("tea"), idempotency_key="order 7")
        with pytest.raises(GrainError, match="other messages") as refused:
            await publisher.publish("news", Chat("milk"), idempotency_key="order 7")

        assert (first.sequence, again.sequence, refused.value.code) == (1, 1, "idempotency_key_reused")
        assert member.pubsub.statistics().published == 1


@pytest.mark.gate
async def test_keyed_publish_does_not_block_on_topic_stop():
    got, may_go_on = [], asyncio.Event()

    async def behind(context):
        await may_go_on.wait()
        got.append(context.message)

    class Feed(Grain):
        async def send(self) -> int:
            topic = cluster._node.activator.find("dbgrains.topic", "news")
            asyncio.get_running_loop().call_soon(topic.deactivate)  # when the publish is in its mailbox
            return (await self.context.cluster.publisher().publish("news", "b", idempotency_key="b")).accepted

    async with alone(TopicsConfig(), kinds=(Feed,)) as cluster:
        await cluster.subscribe("news", behind, guarantee="at_least_once")
        await cluster.publisher().publish("news", "a")

        accepted = await cluster.grain(Feed, "a").send()
        may_go_on.set()

        assert accepted == 0
        await until(lambda: got == ["a", "b"])
