"""A persistent topic whose message log fails or loses data."""

import asyncio
import time
from dataclasses import replace
from typing import Any

import pytest

from dbgrains import TopicGap, Topics
from dbgrains.errors import (
    StorageConfigError,
    StorageUnavailableError,
)
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import (
    MESSAGES,
    QUICK,
    Collector,
    Number,
    SlowCollector,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import KEEP, keeping, lose, numbers


async def test_rejected_append_unblocks_publishers(monkeypatch: pytest.MonkeyPatch):
    store = MemorySubscriberStore()
    async with keeping(store, config=replace(QUICK, backlog_count_max=1)) as cluster:
        append, refusals = store.log.append, [StorageConfigError("no permission to write")]

        async def refusing(*batch: Any) -> Changed:
            await asyncio.sleep(0)
            if refusals:
                raise refusals.pop()
            return await append(*batch)

        monkeypatch.setattr(store.log, "append", refusing)
        publishing = (cluster.publisher().publish("kept", Number(number), timeout=1) for number in range(3))
        first, *others = await asyncio.gather(*publishing, return_exceptions=True)

        assert isinstance(first, StorageConfigError)
        assert [result.sequence for result in others] == [1, 2]


async def test_uncertain_append_is_not_overwritten(monkeypatch: pytest.MonkeyPatch):
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        append = store.log.append
        errors = [StorageConfigError("an answer that was not expected"), StorageUnavailableError("the answer was lost")]

        async def failing(*batch: Any) -> Changed:
            changed = await append(*batch)
            if errors:
                raise errors.pop()
            return changed

        monkeypatch.setattr(store.log, "append", failing)
        for number in range(3):
            await cluster.publisher().publish("kept", Number(number))
        cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()  # as after a restart

        found = await numbers(cluster, "kept", 3, start="first")
        assert [message.value for message in found] == [Number(0), Number(1), Number(2)]


async def test_delivery_waits_for_confirmed_append(
    monkeypatch: pytest.MonkeyPatch,
):
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        append, is_written, answers = store.log.append, asyncio.Event(), asyncio.Event()

        async def answering_late(*batch: Any) -> Changed:
            changed = await append(*batch)
            is_written.set()
            await answers.wait()
            return changed

        publisher = cluster.publisher()
        await publisher.publish("kept", Number(0))
        cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()  # as after a restart
        monkeypatch.setattr(store.log, "append", answering_late)
        publishing = asyncio.create_task(publisher.publish("kept", Number(1), wait_for="delivered", timeout=10))
        await is_written.wait()
        await cluster.subscribe("kept", collector, start="first")
        await until(lambda: collector.count)
        answers.set()

        assert (await publishing).subscribers == 1
        assert collector.messages == [Number(0), Number(1)]


@pytest.mark.gate
async def test_client_subscription_survives_log_outage(monkeypatch: pytest.MonkeyPatch):
    store, refused = MemorySubscriberStore(), list[Any]()
    async with cluster_of(
        1, client=True, messages=MESSAGES, extensions=lambda: [Topics(store, QUICK, keep=KEEP)]
    ) as cluster:
        publisher, slow = cluster.client.publisher(), SlowCollector()
        await cluster.client.subscribe("kept", slow, guarantee="at_least_once")
        await publisher.publish("kept", Number(0))
        await until(lambda: slow.began)
        await publisher.publish("kept", Number(1))
        cluster.members[0].pubsub._runtime.dispatchers["kept"].log._ring.clear()
        read, began_at = store.log.read, time.monotonic()

        async def refuse(*where: Any) -> Any:
            if time.monotonic() - began_at < 3 * QUICK.client_gone_after_s:
                refused.append(where)
                raise StorageUnavailableError("no connection")
            return await read(*where)

        monkeypatch.setattr(store.log, "read", refuse)
        slow.go.set()

        await until(lambda: slow.count == 2)
        assert refused


async def test_log_loss_keeps_subscribers():
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        collector = Collector()
        await cluster.subscribe("kept", collector)
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        before = (await numbers(cluster, "kept", 1, start="first"))[0]
        store.forget("kept")

        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

        assert collector.messages == [Number(0), Number(1)]
        assert [one.value for one in await numbers(cluster, "kept", 1, after=before.position)] == [Number(1)]
        assert [one.value for one in await numbers(cluster, "kept", 1, start="first")] == [Number(1)]


async def test_log_hole_keeps_later_numbers():
    store, collector, gaps = MemorySubscriberStore(), Collector(), list[TopicGap]()
    async with keeping(store) as cluster:
        for number in range(1, 6):
            await cluster.publisher().publish("kept", Number(number))
        lose(cluster, store, 3)  # as when a replica is promoted without the newest writes

        await cluster.subscribe("kept", collector, guarantee="at_least_once", start="first", on_gap=gaps.append)
        await cluster.publisher().publish("kept", Number(6), wait_for="delivered")

        assert [message.value for message in collector.messages] == [1, 2, 4, 5, 6]
        assert [origin.sequence for origin in collector.origins] == [1, 2, 4, 5, 6]
        assert [gap.missing for gap in gaps] == [1]


async def test_lost_tail_numbers_are_not_reused():
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", collector, guarantee="at_least_once")
        for number in (1, 2):
            await cluster.publisher().publish("kept", Number(number), wait_for="delivered")
        lose(cluster, store, 2)
        cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
        await until(lambda: not cluster.pubsub.statistics().topics)

        await cluster.publisher().publish("kept", Number(3), wait_for="delivered")

        assert collector.messages == [Number(1), Number(2), Number(3)]


async def test_append_that_outlasts_a_restart_is_retried(monkeypatch: pytest.MonkeyPatch):
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        append, dispatchers = store.log.append, cluster.pubsub._runtime.dispatchers

        async def append_after_restart(*batch: Any) -> Changed:
            monkeypatch.undo()
            old = dispatchers["kept"]
            old.log._request_restart()  # as after a failover
            await until(lambda: dispatchers.get("kept", old) is not old)
            return await append(*batch)

        monkeypatch.setattr(store.log, "append", append_after_restart)
        published = await cluster.publisher().publish("kept", Number(7))

        assert published.sequence == 1
        assert [message.value for message in await numbers(cluster, "kept", 1, start="first")] == [Number(7)]
