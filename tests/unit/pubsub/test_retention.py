"""`keep`: its rules, expired messages, members that disagree, and subscriptions that a restart would break."""

import asyncio
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterIdentity, Grain, TopicGap, Topics
from dbgrains.errors import (
    ConfigError,
)
from dbgrains.pubsub.message_log import StoredBatch
from dbgrains.pubsub.messages import (
    Content,
)
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.topics import (
    QUICK,
    Collector,
    Number,
    SlowCollector,
    subscribe_as_stored,
    user_kind,
)
from tests.support.waiting import until
from tests.unit.pubsub.persistent import end_topic, keeping, lose, numbers

RETENTION = {"orders/*": timedelta(days=7)}


class Mailer(Grain):
    async def on_receive(self, order: int) -> None: ...


async def mail(context): ...


async def test_keep_applies_to_all_members():
    keeps, topics = iter([{}, RETENTION]), [f"orders/{number}" for number in range(20)]
    async with cluster_of(1, extensions=lambda: [Topics(keep=next(keeps))]) as fixture:
        (old,) = fixture.members
        for topic in topics[:10]:
            await old.publisher().publish(topic, "before")

        new = await fixture.add_member()
        for topic in topics:
            await new.publisher().publish(topic, "during")
        await fixture.leave(old)

        for topic in topics:
            await new.publisher().publish(topic, "after")
            assert (await anext(new.messages(topic, start="first"))).value == "during"


async def test_unshareable_keep_still_applies():
    keep = {f"orders/{number}": timedelta(days=1) for number in range(5000)}
    with capture_logs() as logs:
        async with cluster_of(1, extensions=lambda: [Topics(keep=keep)]) as fixture:
            await fixture.members[0].publisher().publish("orders/7", "tea")

            assert (await anext(fixture.members[0].messages("orders/7", start="first"))).value == "tea"
    assert any("too long to share" in line["event"] for line in logs)


@pytest.mark.parametrize(
    ("prefix", "subscriber", "options", "remedy"),
    [
        ("news", Mailer, {}, "keep="),
        ("news", mail, {}, "keep="),
        ("news", mail, {"guarantee": "at_most_once"}, None),
        ("orders", mail, {}, "start="),
        ("orders", mail, {"start": "first"}, None),
        ("orders", Mailer, {}, None),
    ],
)
async def test_volatile_at_least_once_warns_once(prefix, subscriber, options, remedy):
    async with Cluster("shop", kinds=[Mailer], extensions=[Topics(keep=RETENTION)]) as cluster:
        with capture_logs() as logs:
            for name in "ab":
                who = cluster.grain(Mailer, name) if subscriber is Mailer else subscriber
                await subscribe_as_stored(cluster, f"{prefix}/{name}", who, **{"guarantee": "at_least_once", **options})

    remedies = [line["help"] for line in logs if "at-least-once" in line["event"]]
    assert [remedy in text for text in remedies] == ([True] if remedy else [])


@pytest.mark.slow
async def test_byte_limit_applies_without_encoding(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.TRIM_S", 0.0)
    store = MemorySubscriberStore()
    async with keeping(store, replace(QUICK, kept_bytes_max=3_500)) as cluster:
        for letter in "abcdefghij":
            await cluster.publisher().publish("kept", 1_000 * letter)

        async def is_trimmed() -> bool:
            return (await store.log.look("kept")).first == 8

        await until(is_trimmed)


@pytest.mark.slow
async def test_many_topics_do_not_all_trim_at_once(monkeypatch: pytest.MonkeyPatch):
    store, topics = MemorySubscriberStore(), {f"orders/{number}" for number in range(50)}
    log_class = type(store.log)
    trim, started, is_released = log_class.trim, set(), asyncio.Event()

    async def slow_trim(log, topic, *limits):
        started.add(topic)
        await is_released.wait()
        return await trim(log, topic, *limits)

    monkeypatch.setattr(log_class, "trim", slow_trim)
    async with Cluster("shop", extensions=[Topics(store, keep=RETENTION)]) as cluster:
        for topic in topics:
            await cluster.publisher().publish(topic, "tea")
        await until(lambda: started)
        await cluster.publisher().publish("orders/0", "pot", wait_for="delivered")
        concurrent = len(started)
        is_released.set()

        await until(lambda: topics <= started)
    assert concurrent < 10


async def test_trimmed_messages_are_gap():
    gaps: list[TopicGap] = []
    async with keeping() as cluster:
        slow = SlowCollector()
        await cluster.subscribe("kept", slow, on_gap=gaps.append, guarantee="at_least_once")
        await cluster.publisher().publish("kept", Number(0))
        await until(lambda: slow.began)
        dispatcher = cluster.pubsub._runtime.dispatchers["kept"]
        dispatcher.log._ring.clear()
        for number in range(1, 5):
            await cluster.publisher().publish("kept", Number(number))
            dispatcher.log._ring.clear()
        log = dispatcher.log.store
        batches = log._logs["kept"].batches
        batches.popleft(), batches.popleft(), batches.popleft()

        slow.go.set()

        await until(lambda: slow.count == 3)
        assert slow.messages == [Number(0), Number(3), Number(4)]
        assert [gap.missing for gap in gaps] == [2]


async def test_topic_without_retention_or_backlog_is_no_longer_recorded_as_active():
    store = MemorySubscriberStore()
    async with keeping(store):
        for number in range(100):
            await store.log.note_active(f"formerly/{number}", True)
        await store.log.note_active("room/1", True)
    async with keeping(store) as cluster:

        async def only_room_is_active():
            return await store.log.active() == ["room/1"]

        await until(only_room_is_active)
        await until(lambda: "room/1" in cluster.pubsub._runtime.dispatchers)


async def test_missing_retention_is_reported():
    async with keeping() as cluster:
        with pytest.raises(ConfigError, match="topic 'other' is not persistent"):
            await numbers(cluster, "other", 1)
        with pytest.raises(ConfigError, match="is not persistent"):
            await cluster.subscribe("other", Collector(), start="first")
        with pytest.raises(ConfigError, match="expected 'first', the position of a message, or a datetime with"):
            await cluster.subscribe("kept", Collector(), start=datetime.now())
        with pytest.raises(ConfigError, match=r"^after: got 'junk'"):
            cluster.messages("kept", after="junk")


@pytest.mark.parametrize(
    ("keep", "text"),
    [
        ({"a*b": timedelta(1)}, "a prefix followed by"),
        ({"a": "60"}, "expected a time such as timedelta"),
        ({"a": timedelta(0)}, "expected a time such as timedelta"),
        (["a"], "expected names and times"),
    ],
)
def test_invalid_rule_is_rejected(keep: Any, text: str):
    with pytest.raises(ConfigError, match=text):
        Topics(MemorySubscriberStore(), keep=keep)


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_trimming_undelivered_is_reported(guarantee: Any):
    store, slow = MemorySubscriberStore(), SlowCollector()
    async with keeping(store, replace(QUICK, subscriber_timeout_s=60.0)) as cluster:
        publisher = cluster.publisher()
        await cluster.subscribe("kept", slow, guarantee=guarantee)
        await publisher.publish("kept", Number(1))
        await until(lambda: slow.began)
        waiting = asyncio.create_task(publisher.publish("kept", Number(2), wait_for="delivered"))
        await until(lambda: cluster.pubsub.statistics().published == 2)
        await publisher.publish("kept", Number(3))
        await publisher.publish("kept", Number(4))
        lose(cluster, store, 1, 2, 3)

        slow.go.set()

        assert [(failure.sequence, failure.count) for failure in (await waiting).failures] == [(2, 1)]
        assert cluster.pubsub.statistics().failed == 2


async def test_trimming_before_subscribe_is_no_loss():
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        for number in range(1, 4):
            await cluster.publisher().publish("kept", Number(number))
        lose(cluster, store, 1, 2)
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", collector, start="first")

        await until(lambda: collector.messages == [Number(3)])
        assert not cluster.pubsub.statistics().failed


async def test_actor_resubscribes_without_retention():
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", collector)
        cluster.pubsub._retention.own.clear()
        cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
        await until(lambda: not cluster.pubsub.statistics().topics)
        store.forget("kept")

        await cluster.pubsub._upkeep.refresher.refresh()
        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

        assert collector.messages == [Number(1)]


async def test_log_survives_non_persistent_activation(monkeypatch: pytest.MonkeyPatch):
    collector = Collector()
    async with keeping() as cluster:
        publish = cluster.publisher().publish
        await cluster.subscribe("kept", collector, guarantee="at_least_once")
        with monkeypatch.context() as patch:
            patch.setattr(
                "dbgrains.pubsub.engine.dispatcher.TopicDispatcher._serve_stored", lambda *_, **__: asyncio.sleep(0)
            )
            await publish("kept", Number(1))
            await end_topic(cluster)
            patch.setattr(cluster.pubsub._runtime, "keep_s", lambda _: None)  # as on a member of an older version
            patch.setattr("dbgrains.pubsub.topic.has_stored_backlog", lambda *_: asyncio.sleep(0, False))
            await publish("kept", Number(2), wait_for="delivered")
            await end_topic(cluster)

        await publish("kept", Number(3), wait_for="delivered")

        assert collector.messages == [Number(2), Number(1), Number(3)]


def test_exact_name_beats_pattern():
    topics = Topics(keep={"room/*": timedelta(minutes=1), "room/1": timedelta(hours=1)})

    assert (topics._retention.keep_s("room/1"), topics._retention.keep_s("room/2")) == (3600, 60)


async def test_next_activation_reports_early_expiry():
    store, ada = MemorySubscriberStore(), TopicSubscription(ClusterIdentity("user", "ada"), "at_least_once")
    await store.start("kept")
    epoch = (await store.open("kept")).epoch
    await store.change("kept", epoch, [ada], [])
    await store.log.move("kept", epoch, {ada.key: Position(0, 0)}, 60)
    await store.log.append("kept", epoch, StoredBatch(Position(epoch, 3), 1, 1, Content([Number(3)], None)), 60)

    async with keeping(store, kinds=[user_kind({})]) as cluster:
        await cluster.publisher().publish("kept", Number(4), wait_for="delivered")

        assert cluster.pubsub.statistics().failed == 2
