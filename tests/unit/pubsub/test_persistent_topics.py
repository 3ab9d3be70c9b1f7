"""Persistent topics in one process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, ClusterIdentity, Grain, Props, SingleNodeIdentityLookup, TopicGap, TopicMessage, Topics
from dbgrains.config import ClusterConfig, RemoteConfig, TopicsConfig
from dbgrains.errors import (
    AccessDeniedError,
    ConfigError,
    ConnectionLostError,
    DbgrainsError,
    GrainError,
    Outcome,
    StorageConfigError,
    StorageCorruptError,
    StorageUnavailableError,
    UnreachableError,
)
from dbgrains.pubsub.engine.persistent_log import SAVE_S, STORE_READERS_MAX
from dbgrains.pubsub.message_log import Changed, StoredBatch
from dbgrains.pubsub.messages import (
    TOPIC_KIND,
    Content,
    DeliveryReport,
    KeptMessages,
    PartialDelivery,
    ReadKept,
    Returned,
)
from dbgrains.pubsub.replay import replay
from dbgrains.pubsub.rules import LOSSES_MAX, Position
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import MemorySite, Parts, cluster_of
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_links
from tests.simulation.support.operator_events import logged
from tests.support.topics import (
    MESSAGES,
    QUICK,
    Chat,
    Collector,
    Number,
    SlowCollector,
    ThrowingCollector,
    user_kind,
)
from tests.support.waiting import until

KEEP = {"kept": timedelta(hours=1), "room/*": timedelta(minutes=1)}


@asynccontextmanager
async def keeping(
    store: MemorySubscriberStore | None = None, config: TopicsConfig = QUICK, **options: Any
) -> AsyncIterator[Cluster]:
    topics = Topics(store or MemorySubscriberStore(), config, keep=KEEP)
    async with Cluster("kept", lookup=SingleNodeIdentityLookup(), extensions=[topics], **options) as cluster:
        yield cluster


async def numbers(cluster: Cluster, topic: str, count: int, **where: Any) -> list[Any]:
    """The next messages of a topic."""
    found: list[Any] = []
    async with asyncio.timeout(10):
        async for message in cluster.messages(topic, **where):
            found.append(message)
            if len(found) == count:
                break
    return found


async def test_late_subscriber_replays_in_order():
    async with keeping() as cluster:
        publisher, late, new = cluster.publisher(), Collector(), Collector()
        for number in range(50):
            await publisher.publish("kept", Number(number))
        await cluster.subscribe("kept", late, start="first")
        await cluster.subscribe("kept", new)

        result = await publisher.publish_batch("kept", [Number(50), Number(51)], wait_for="delivered")

        assert (result.sequence, result.subscribers, result.failed) == (51, 2, 0)
        assert late.messages == [Number(number) for number in range(52)]
        assert [origin.sequence for origin in late.origins] == list(range(1, 53))
        assert new.messages == [Number(50), Number(51)]


async def test_reader_resumes_at_position_or_time():
    async with keeping() as cluster:
        publisher = cluster.publisher()
        await publisher.publish_batch("room/7", [Number(number) for number in range(10)])
        await asyncio.sleep(0.002)
        later = datetime.fromtimestamp(int(time.time() * 1000) / 1000, UTC)
        await publisher.publish("room/7", Number(10))

        found = await numbers(cluster, "room/7", 11, start="first")
        rest = await numbers(cluster, "room/7", 7, after=found[3].position)
        since = await numbers(cluster, "room/7", 1, start=later)
        reading = asyncio.create_task(numbers(cluster, "room/7", 1))
        await asyncio.sleep(0.01)
        await publisher.publish("room/7", Number(11))

        assert [message.value for message in found] == [Number(number) for number in range(11)]
        assert rest == found[4:]
        assert since == found[10:]
        assert later - timedelta(seconds=5) < found[0].at < later <= found[10].at
        assert [message.value for message in await reading] == [Number(11)]


async def test_reader_continues_after_timeout():
    async with keeping() as cluster:
        messages = cluster.messages("kept", start="first")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(messages), 0.01)

        await cluster.publisher().publish_batch("kept", [Number(1), Number(2)])

        async with asyncio.timeout(10):
            assert [(await anext(messages)).value for _ in range(2)] == [Number(1), Number(2)]


async def test_tailing_reader_survives_topic_crash(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.replay.RETRY_S", 0)
    answers = [KeptMessages([], "7-3"), ConnectionLostError("the member was killed"), AccessDeniedError("enough")]
    starts: list[str] = []

    class Requests:
        """The cluster, as a reader uses it."""

        async def request(self, topic: str, kind: str, question: ReadKept, timeout: float) -> KeptMessages:
            starts.append(question.start)
            answer = answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            return answer

    pages = replay(Requests(), "kept", "", None, lambda _: None)
    assert await anext(pages) == [Position(7, 3)]
    with pytest.raises(AccessDeniedError):
        await anext(pages)

    assert starts == ["", "7-3", "7-3"]


async def test_subscribers_resume_after_reactivation():
    store, inbox = MemorySubscriberStore(), dict[str, list[Any]]()
    async with keeping(store, kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee="at_least_once", start="first")
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
    async with keeping(store, kinds=[user_kind(inbox)]) as cluster:
        result = await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert result.sequence == 3
        assert [message for message, _ in inbox["ada"]] == [Number(0), Number(1), Number(2)]


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_enabling_keep_replays_nothing_older(guarantee):
    store, inbox = MemorySubscriberStore(), {}
    async with keeping(store) as cluster:
        await cluster.publisher().publish("kept", Number(0))
    async with Cluster("kept", kinds=[user_kind(inbox)], extensions=[Topics(store, QUICK)]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee=guarantee)
    async with keeping(store) as cluster:  # no member hosts the subscriber
        await numbers(cluster, "kept", 1, start="first")
        assert "grain:user/ada" in await store.log.positions("kept")
    async with keeping(store, kinds=[user_kind(inbox)]) as cluster:
        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

    assert [message for message, _ in inbox["ada"]] == [Number(1)]


async def test_restored_subscribers_regain_positions():
    store = MemorySubscriberStore()
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"), guarantee="at_least_once")
        store.forget("kept")
        assert not await store.log.positions("kept")

        await cluster.pubsub._runtime.topics["kept"].writer.reconcile()

        assert "grain:user/ada" in await store.log.positions("kept")


async def test_memory_store_serves_one_cluster():
    store = MemorySubscriberStore()
    async with keeping(store):
        with pytest.raises(ConfigError, match="already serves cluster 'kept'"):
            await Cluster("other", extensions=[Topics(store)]).start_member()
    async with Cluster("other", extensions=[Topics(store)]) as other:
        assert (await other.publisher().publish("kept", Number(0))).subscribers == 0


async def test_future_reader_gets_position_first():
    asked = []

    class Requests:
        async def request(self, topic, kind, question, timeout_s):
            asked.append((question.start, question.wait_s > 0))
            if len(asked) == 2:
                raise AccessDeniedError("enough")
            return KeptMessages([], "1-5")

    with pytest.raises(AccessDeniedError):
        await anext(replay(Requests(), "kept", "@99999999999999", None, print))

    assert asked == [("@99999999999999", False), ("1-5", True)]


async def test_quick_resubscribe_has_no_duplicates():
    inbox, ada = dict[str, list[Any]](), ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ada)
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")

        await asyncio.gather(cluster.unsubscribe("kept", ada), cluster.subscribe("kept", ada))
        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert [message for message, _ in inbox["ada"]] == [Number(0), Number(1), Number(2)]


async def test_unsubscribe_does_not_await_other_positions(monkeypatch: pytest.MonkeyPatch):
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"))
        dispatcher, move, saving = cluster.pubsub._runtime.dispatchers["kept"], store.log.move, asyncio.Event()

        async def moving_on(*positions: Any) -> Changed:
            saving.set()
            await asyncio.sleep(0.01)
            dispatcher.log.commit("grain:user/eve", Position(0, 0))  # she has handled more meanwhile
            return await move(*positions)

        monkeypatch.setattr(store.log, "move", moving_on)
        dispatcher.log.commit("grain:user/eve", Position(0, 0))
        await saving.wait()

        assert await cluster.unsubscribe("kept", ClusterIdentity("user", "ada"), timeout=5)


async def test_takeover_stops_position_writes(caplog: pytest.LogCaptureFixture):
    async with keeping() as cluster:
        await cluster.subscribe("kept", Collector(), guarantee="at_least_once")
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        dispatcher = cluster.pubsub._runtime.dispatchers["kept"]
        await asyncio.sleep(0)
        assert dispatcher.log._uncommitted

        dispatcher.log.close()

        stored = await dispatcher.log.store.positions("kept")
        await dispatcher.log.committed()
        assert await dispatcher.log.store.positions("kept") == stored
        assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_failed_position_write_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", collector)
        move = store.log.move

        async def refuse(*positions: Any) -> Changed:
            raise StorageConfigError("no permission to write positions")

        monkeypatch.setattr(store.log, "move", refuse)
        await cluster.publisher().publish("kept", Number(0))

        await until(lambda: "no permission to write positions" in caplog.text)
        assert not collector.count
        monkeypatch.setattr(store.log, "move", move)
        await until(lambda: collector.count == 1)


async def test_slow_subscriber_blocks_and_loses_nothing():
    config = TopicsConfig(subscriber_timeout_s=30.0, backlog_count_max=10, redelivery_count_max=10)
    async with keeping(config=config) as cluster:
        slow, quick = SlowCollector(), Collector()
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.subscribe("kept", quick)
        for number in range(200):
            await cluster.publisher().publish("kept", Number(number))
        await until(lambda: quick.count == 200)
        assert slow.count == 0

        slow.go.set()

        await until(lambda: slow.count == 200)
        assert slow.messages == quick.messages


async def test_slow_replay_blocks_no_other_subscriber():
    async with keeping(config=replace(QUICK, subscriber_timeout_s=60.0)) as cluster:
        await cluster.publisher().publish("kept", Number(0))
        cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()  # as after a restart
        slow, quick = [SlowCollector() for _ in range(STORE_READERS_MAX)], Collector()
        for one in slow:
            await cluster.subscribe("kept", one, start="first")
        await until(lambda: all(one.began for one in slow))

        await cluster.subscribe("kept", quick, start="first")

        await until(lambda: quick.count == 1)
        for one in slow:
            one.go.set()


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
        await until(lambda: (topic := cluster.pubsub._runtime.dispatchers.get("kept")) is not None and topic.log.line)
        waiting.cancel()
        is_there.set()
        await first

        again = await publisher.publish("kept", Number(2), timeout=5, idempotency_key="order 2")

        assert again.sequence == 2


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


async def test_reader_waits_after_all_expired(monkeypatch: pytest.MonkeyPatch):
    store, ada = MemorySubscriberStore(), ClusterIdentity("user", "ada")
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        await cluster.subscribe("kept", ada)
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
    store.log.forget("kept")  # as Redis does
    async with keeping(store, kinds=[user_kind({})]) as cluster:
        read, reads = store.log.read, list[Any]()

        async def counting(*where: Any) -> Any:
            reads.append(where)
            return await read(*where)

        monkeypatch.setattr(store.log, "read", counting)
        await cluster.subscribe("kept", ada)
        before_all = f"{cluster.pubsub._runtime.dispatchers['kept'].log.epoch}-0"
        reading = asyncio.create_task(numbers(cluster, "kept", 1, after=before_all))
        await until(lambda: reads)
        for _ in range(100):
            await asyncio.sleep(0)
        await cluster.publisher().publish("kept", Number(1))

        assert [message.value for message in await reading] == [Number(1)]
        assert len(reads) <= 2  # one of the subscriber, one of the reader


async def test_failure_is_retried_then_dead_lettered():
    async with keeping() as cluster:
        thrower, letters = ThrowingCollector(lambda message: message == Number(1)), Collector()
        await cluster.subscribe("dead-letters", letters)
        await cluster.subscribe("kept", thrower, guarantee="at_least_once")

        result = await cluster.publisher().publish_batch(
            "kept", [Number(0), Number(1), Number(2)], wait_for="delivered"
        )

        assert [(failure.sequence, failure.count) for failure in result.failures] == [(2, 1)]
        assert thrower.messages == [Number(0), Number(2)]
        assert thrower.thrown == QUICK.deliveries_max
        await until(lambda: letters.count)
        assert (letters.messages[0].message, letters.messages[0].sequence) == (Number(1), 2)


async def test_at_most_once_skips_failed_message():
    async with keeping() as cluster:
        thrower = ThrowingCollector(lambda message: message == Number(1))
        await cluster.subscribe("kept", thrower)

        result = await cluster.publisher().publish_batch(
            "kept", [Number(0), Number(1), Number(2)], wait_for="delivered"
        )

        assert (result.failed, thrower.thrown, thrower.messages) == (1, 1, [Number(0), Number(2)])


async def test_failures_are_counted_per_publisher():
    async with keeping() as cluster:
        publisher = cluster.publisher()
        await cluster.subscribe("kept", ThrowingCollector(lambda message: message.value % 2))
        dispatcher = cluster.pubsub._runtime.dispatchers["kept"]
        dispatcher.log.is_writing = True  # so that the messages are written together
        publishing = [
            asyncio.create_task(publisher.publish("kept", Number(number), wait_for="delivered")) for number in range(5)
        ]
        await until(lambda: len(dispatcher.log._unwritten) == 5)
        await dispatcher.log._write_all()

        assert [result.failed for result in await asyncio.gather(*publishing)] == [0, 1, 0, 1, 0]


async def test_byte_limit_applies_without_encoding(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.TRIM_S", 0.0)
    store = MemorySubscriberStore()
    async with keeping(store, replace(QUICK, kept_bytes_max=3_500)) as cluster:
        for letter in "abcdefghij":
            await cluster.publisher().publish("kept", 1_000 * letter)

        async def is_trimmed() -> bool:
            return (await store.log.look("kept")).first == 8

        await until(is_trimmed)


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


class NarrowSite(MemorySite):
    """Members whose messages must be small."""

    def parts(self) -> Parts:
        return replace(super().parts(), remote=RemoteConfig(message_bytes_max=64 * 1024))


async def test_concurrent_publishes_respect_delivery_size():
    store, config, collector = MemorySubscriberStore(), ClusterConfig.for_tests(), Collector()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=16 * 1024))
    async with cluster_of(
        1,
        client=True,
        messages=MESSAGES,
        site=NarrowSite(),
        config=config,
        extensions=lambda: [Topics(store, QUICK, keep=KEEP)],
    ) as cluster:
        publisher, texts = cluster.members[0].publisher(), [f"{number} {'x' * 10_000}" for number in range(60)]
        await cluster.client.subscribe("kept", collector)

        await asyncio.gather(*(publisher.publish("kept", Chat(text)) for text in texts))

        assert {message.value.text for message in await numbers(cluster.client, "kept", 60, start="first")} == {*texts}
        await until(lambda: collector.count == 60)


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


class Echo(Grain):
    """Publishes each number again, with a minus, while it handles it."""

    def __init__(self) -> None:
        self.seen: list[int] = []
        self.errors: list[str] = []

    async def on_receive(self, message: Number) -> None:
        self.seen.append(message.value)
        if message.value > 0:
            await self.publish(-message.value)

    async def publish(self, value: int) -> None:
        result = await self.context.cluster.publisher().publish("kept", Number(value), wait_for="delivered")
        self.errors += [failure.error_type for failure in result.failures]

    async def found(self) -> tuple[list[int], list[str]]:
        return self.seen, self.errors


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_awaiting_own_message_is_call_cycle(guarantee: Any):
    async with keeping(config=replace(QUICK, subscriber_timeout_s=60.0), kinds=[Echo]) as cluster:
        echo = cluster.grain(Echo, "ada")
        await cluster.subscribe("kept", echo, guarantee=guarantee)

        async with asyncio.timeout(10):
            await asyncio.gather(
                *(cluster.publisher().publish("kept", Number(number), wait_for="delivered") for number in range(1, 4)),
                echo.publish(-4),
            )
            while len((await echo.found())[0]) < 7:
                await asyncio.sleep(0.01)

        seen, errors = await echo.found()
        assert sorted(seen) == [-4, -3, -2, -1, 1, 2, 3]
        assert errors == ["CallCycleError"] * 4


async def test_no_reactivation_without_retention():
    store = MemorySubscriberStore()
    async with keeping(store):
        for number in range(100):
            await store.log.note_active(f"formerly/{number}", True)
        await store.log.note_active("room/1", True)
    async with keeping(store) as cluster:
        await until(lambda: "room/1" in cluster.pubsub._runtime.dispatchers)

        assert "formerly/1" not in cluster.pubsub._runtime.dispatchers


async def test_corrupt_messages_are_reported():
    store = MemorySubscriberStore()
    async with keeping(store) as cluster:
        await cluster.publisher().publish("kept", Number(0))
        cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()  # as after a restart
        batches = store.log._logs["kept"].batches
        batches[0] = replace(batches[0], data=b"\xff")

        with pytest.raises(StorageCorruptError, match="topic 'kept': "):
            await numbers(cluster, "kept", 1, start="first")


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
        ({"a": 60}, "expected a time such as timedelta"),
        ({"a": timedelta(0)}, "expected a time such as timedelta"),
        (["a"], "expected names and times"),
    ],
)
def test_invalid_rule_is_rejected(keep: Any, text: str):
    with pytest.raises(ConfigError, match=text):
        Topics(MemorySubscriberStore(), keep=keep)


def lose(cluster: Cluster, store: MemorySubscriberStore, *numbers: int) -> None:
    """Take the batches with these last numbers out of the log, and all out of the topic's memory."""
    cluster.pubsub._runtime.dispatchers["kept"].log._ring.clear()
    batches = store.log._logs["kept"].batches
    for batch in [one for one in batches if one.last.sequence in numbers]:
        batches.remove(batch)


async def test_log_hole_keeps_later_numbers():
    store, collector, gaps = MemorySubscriberStore(), Collector(), list[TopicGap]()
    async with keeping(store) as cluster:
        for number in range(1, 6):
            await cluster.publisher().publish("kept", Number(number))
        lose(cluster, store, 3)  # as a replica does that is promoted without the newest writes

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


async def test_later_epoch_position_replays_all():
    async with keeping() as cluster:
        first = await cluster.publisher().publish("kept", Number(1))
        messages = cluster.messages("kept", after=f"{first.epoch + 1}-7")  # the database was restored from a backup

        async with asyncio.timeout(10):
            assert (await anext(messages)).value == Number(1)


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


async def test_recent_keys_are_deduplicated(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.KEYS_MAX", 5)
    async with keeping(config=QUICK) as cluster:
        publish = cluster.publisher().publish
        for number in range(1, 8):
            await publish("kept", Number(number), idempotency_key=f"order {number}")
        cluster.pubsub._runtime.topics["kept"]._cell.hosted.idempotency_caches.pop("kept").close()  # it was too full

        again = [await publish("kept", Number(number), idempotency_key=f"order {number}") for number in (3, 2)]

        assert [result.sequence for result in again] == [3, 8]


async def test_actor_resubscribes_without_retention():
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        await cluster.subscribe("kept", collector)
        cluster.pubsub._retention.own.clear()
        cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
        await until(lambda: not cluster.pubsub.statistics().topics)
        store.forget("kept")

        await cluster.pubsub._refresh()
        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

        assert collector.messages == [Number(1)]


async def end_topic(cluster: Cluster) -> None:
    """End the topic until it is used again, as if its member had left."""
    cluster.pubsub._runtime.reactivate = lambda _: None
    cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
    await until(lambda: not cluster.pubsub.statistics().topics)


async def test_replay_spans_topic_activations():
    inbox, ada = dict[str, list[Any]](), ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ada)
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
        await end_topic(cluster)
        await cluster.unsubscribe("kept", ada)

        await cluster.subscribe("kept", ada, start="first")
        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert [message.value for message, _ in inbox["ada"]] == [0, 1, 0, 1, 2]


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
            await publish("kept", Number(2), wait_for="delivered")
            await end_topic(cluster)

        await publish("kept", Number(3), wait_for="delivered")

        assert collector.messages == [Number(2), Number(1), Number(3)]


async def test_replay_survives_topic_deactivation(
    monkeypatch: pytest.MonkeyPatch,
):
    inbox, ada = dict[str, list[Any]](), ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.subscribe("kept", ada)
        await cluster.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
        await end_topic(cluster)
        await cluster.unsubscribe("kept", ada)
        with monkeypatch.context() as patch:
            patch.setattr(
                "dbgrains.pubsub.engine.dispatcher.TopicDispatcher._serve_stored", lambda *_, **__: asyncio.sleep(0)
            )
            await cluster.subscribe("kept", ada, start="first")
            await end_topic(cluster)

        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")
        log = cluster.pubsub._runtime.topics["kept"]._store.log
        await end_topic(cluster)

        assert [message.value for message, _ in inbox["ada"]] == [0, 1, 0, 1, 2]
        assert list(await log.positions("kept")) == ["grain:user/ada"]


def test_replay_survives_full_send_queue(seed: int):
    inbox, store = dict[str, list[Any]](), MemorySubscriberStore()
    users = [ClusterIdentity("user", str(number)) for number in range(60)]

    async def subscribe_twice(cluster: Cluster) -> None:
        await asyncio.gather(*(cluster.subscribe("kept", user) for user in users))
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        await asyncio.gather(*(cluster.unsubscribe("kept", user) for user in users))
        await asyncio.gather(*(cluster.subscribe("kept", user, start="first") for user in users))
        await cluster.publisher().publish("kept", Number(1), wait_for="delivered")

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        members = [await sim.add_member(name) for name in "ab"]
        await sim.sleep(1)
        await members[0].process.run(members[0].cluster.get("kept", TOPIC_KIND))
        home = sim.owner("kept", TOPIC_KIND)
        assert home is not None
        await home.process.run(subscribe_twice(home.cluster))

    stage = Stage(
        kinds=lambda _: [user_kind(inbox)],
        messages=(Number,),
        extensions=lambda _: [Topics(store, keep=KEEP)],
        links=replace(simulated_links(), outbox_count_max=20),  # a link ends when more than twice as many are refused
    )
    Simulation(stage, seed=seed).run(story)

    assert [[message.value for message, _ in inbox[user.identity]] for user in users] == [[0, 0, 1]] * len(users)


def new_subscription_waits(cluster: Cluster) -> bool:
    """True if the first messages of the new subscription were sent."""
    (cursor,) = cluster.pubsub._runtime.dispatchers["kept"].subscribers.values()
    return not cursor.is_new and bool(cursor.sent or cursor.retries)


@pytest.fixture(params=[False, True])
def delivery_goes_on(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """True if an unsubscribe ends no delivery, as when the topic doesn't know the process of the subscriber."""
    if request.param:
        monkeypatch.setattr("dbgrains.pubsub.receiver.delivery.Deliverer.forget", lambda *_: None)
    return bool(request.param)


@pytest.mark.usefixtures("delivery_goes_on")
async def test_grain_replay_survives_pending_delivery():
    got, go = list[int](), asyncio.Event()

    class Slow(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 1:
                await go.wait()
            got.append(message)

    async with keeping(config=replace(QUICK, subscriber_timeout_s=0.3), kinds=[Slow]) as cluster:
        slow, delivery = cluster.grain(Slow, "ada"), cluster.pubsub._runtime.delivery
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.publisher().publish("kept", 0, wait_for="delivered")
        await cluster.publisher().publish("kept", 1)
        await until(lambda: delivery.lag == 2)  # its time was over, so it has come again
        await cluster.unsubscribe("kept", slow)
        await cluster.subscribe("kept", slow, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))

        go.set()
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert got[-3:] == [0, 1, 2]


@pytest.mark.usefixtures("delivery_goes_on")
async def test_actor_replay_survives_pending_delivery():
    got, go = list[int](), asyncio.Event()

    async def slow(context: Any) -> None:
        if context.message == 1:
            await go.wait()
        got.append(context.message)

    async with keeping(config=replace(QUICK, subscriber_timeout_s=0.3)) as cluster:
        pid = cluster.system.root.spawn(Props.from_function(slow, messages_only=True))
        delivery = cluster.pubsub._runtime.delivery
        await cluster.subscribe("kept", pid, guarantee="at_least_once")
        await cluster.publisher().publish("kept", 0, wait_for="delivered")
        await cluster.publisher().publish("kept", 1)
        await until(lambda: delivery.lag == 2)  # its time was over, so it has come again
        await cluster.unsubscribe("kept", pid)
        await cluster.subscribe("kept", pid, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))

        go.set()
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert got[-3:] == [0, 1, 2]


@pytest.mark.usefixtures("delivery_goes_on")
async def test_replay_survives_full_mailbox():
    got, go = list[int](), asyncio.Event()

    class Slow(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 1:
                await go.wait()
            got.append(message)

    config = replace(QUICK, subscriber_timeout_s=0.3, subscriber_queue_max=3)
    async with keeping(config=config, kinds=[Slow]) as cluster:
        slow, delivery = cluster.grain(Slow, "ada"), cluster.pubsub._runtime.delivery
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.publisher().publish("kept", 0, wait_for="delivered")
        await cluster.publisher().publish("kept", 1)
        await until(lambda: delivery.lag == 2)  # its time was over, so it has come again
        await cluster.unsubscribe("kept", slow)
        await cluster.subscribe("kept", slow, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))

        go.set()
        await cluster.publisher().publish("kept", 2, wait_for="delivered")

        assert (got[:2], got[2:][-3:]) == ([0, 1], [0, 1, 2])


@pytest.mark.usefixtures("delivery_goes_on")
async def test_replay_survives_concurrent_publish(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("dbgrains.pubsub.engine.dispatcher.DELIVERY_COUNT_MAX", 1)
    got, go = list[int](), asyncio.Event()

    class Slow(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 3:
                await go.wait()
            got.append(message)

        async def publish(self, message: int) -> None:
            await self.context.cluster.publisher().publish("kept", message, wait_for="delivered")

    async with keeping(config=replace(QUICK, subscriber_timeout_s=30.0), kinds=[Slow]) as cluster:
        slow, runtime = cluster.grain(Slow, "ada"), cluster.pubsub._runtime
        await cluster.subscribe("kept", slow, guarantee="at_least_once")
        await cluster.publisher().publish_batch("kept", [0, 1, 2], wait_for="delivered")
        await cluster.publisher().publish("kept", 3)
        await until(lambda: runtime.delivery.lag == 1)
        await cluster.unsubscribe("kept", slow)
        await cluster.subscribe("kept", slow, guarantee="at_least_once", start="first")
        await until(lambda: new_subscription_waits(cluster))
        publishing = asyncio.ensure_future(cluster.grain(Slow, "bob").publish(4))
        await until(lambda: runtime.dispatchers["kept"].log.receipts.open)

        go.set()
        await publishing

        assert got == [0, 1, 2, 3, 0, 1, 2, 3, 4]


@pytest.mark.parametrize("topic", ["kept", "not kept"])
async def test_failure_is_reported_despite_deactivation(topic: str):
    got = list[int]()

    class Ending(Grain):
        async def on_receive(self, message: int) -> None:
            if message == 0:
                raise ValueError("fails on the first")
            got.append(message)
            if message == 1:
                self.context.deactivate()

    async with keeping(kinds=[Ending]) as cluster:
        await cluster.subscribe(topic, cluster.grain(Ending, "ada"))

        result = await cluster.publisher().publish_batch(topic, range(200), wait_for="delivered")

        assert got == list(range(1, 200))
        assert [(failure.sequence, failure.count) for failure in result.failures] == [(result.sequence, 1)]


def test_publish_during_suspension_is_stored_once(monkeypatch):
    store = MemorySubscriberStore()
    append = store.log.append

    async def story(sim: Simulation) -> None:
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
    Simulation(stage).run(story)


@pytest.mark.parametrize(
    ("before", "after", "again"), [("at_most_once", "at_least_once", [0, 1, 2]), ("at_least_once", "at_most_once", [])]
)
@pytest.mark.short_lease
def test_changed_guarantee_survives_crash(before: Any, after: Any, again: list[int]):
    begun: list[int] = []
    ada = ClusterIdentity("user", "ada")

    class User(Grain):
        async def on_receive(self, number: int) -> None:
            begun.append(number)
            if len(begun) == 2:
                await asyncio.Event().wait()

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        killed, client = await sim.add_member("one"), await sim.add_client("client")
        run, publisher = client.process.run, client.cluster.publisher()
        await run(client.cluster.subscribe("kept", ada, guarantee=before))
        await run(publisher.publish_batch("kept", [0, 1, 2]))
        await until(lambda: len(begun) == 2)
        await run(client.cluster.subscribe("kept", ada, guarantee=after))
        await asyncio.sleep(2 * SAVE_S)  # virtual time
        killed.crash()
        await sim.add_member("two")
        await run(publisher.publish("kept", 3, wait_for="delivered", idempotency_key="last"))

    Simulation(Stage(kinds=lambda _: [User], extensions=lambda _: [Topics(keep=KEEP)]), seed=1).run(story)

    assert begun == [0, 1, *again, 3]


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


def test_failed_dead_letter_does_not_block():
    class Store(MemorySubscriberStore):
        async def open(self, topic: str) -> Any:
            if topic == "dead-letters":
                raise StorageCorruptError("its list is damaged")
            return await super().open(topic)

    thrower = ThrowingCollector(lambda message: message == 0)

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("one")
        run, cluster = member.process.run, member.cluster
        await run(cluster.subscribe("kept", thrower, guarantee="at_least_once"))
        await run(cluster.publisher().publish_batch("kept", [0, 1], wait_for="delivered", timeout=60))

    with logged() as events:
        Simulation(Stage(extensions=lambda _: [Topics(Store(), QUICK, keep=KEEP)]), seed=1).run(story)

    assert thrower.messages == [1]
    assert "dead letters lost" in events


async def test_subscribe_during_stop_replays_nothing(monkeypatch):
    store = MemorySubscriberStore()
    change, is_changing, may_change = store.change, asyncio.Event(), asyncio.Event()

    async def slow_change(*arguments: Any) -> Changed:
        is_changing.set()
        await may_change.wait()
        return await change(*arguments)

    async with keeping(store) as cluster:
        publisher, first, second = cluster.publisher(), Collector(), Collector()
        await publisher.publish("kept", Number(0))
        topics = cluster.pubsub._runtime.topics
        monkeypatch.setattr(store, "change", slow_change)
        subscribing = [asyncio.create_task(cluster.subscribe("kept", first))]
        await is_changing.wait()
        subscribing.append(asyncio.create_task(cluster.subscribe("kept", second)))
        await until(lambda: topics["kept"].writer._queue)
        topics["kept"]._cell.deactivate()
        await until(lambda: "kept" not in topics)
        may_change.set()
        await asyncio.gather(*subscribing)

        await publisher.publish("kept", Number(1), wait_for="delivered")

        assert first.messages == second.messages == [Number(1)]


async def test_lagging_subscriber_reactivates_topic():
    store, collector = MemorySubscriberStore(), Collector()
    async with keeping(store) as cluster:
        for first in range(0, 3000, 1000):
            await cluster.publisher().publish_batch("kept", [Number(first + one) for one in range(1000)])
        topic = cluster.pubsub._runtime.topics["kept"]

        async def end_the_topic(context):
            collector.messages.append(context.message)
            if context.message == Number(0):
                topic._cell.deactivate()
                await until(lambda: topic.dispatcher.log.is_stopping)

        await cluster.subscribe("kept", end_the_topic, guarantee="at_least_once", start="first")

        await until(lambda: len(collector.messages) >= 3000)
        assert collector.messages == [Number(one) for one in range(3000)]


async def test_subscriber_stored_during_stop_gets_replay(monkeypatch):
    store, collector = MemorySubscriberStore(), Collector()
    change = store.change

    async def change_and_end(*arguments: Any) -> Changed:
        monkeypatch.undo()
        changed = await change(*arguments)
        cluster.pubsub._runtime.topics["kept"]._cell.deactivate()
        await until(lambda: not cluster.pubsub.statistics().topics)
        return changed

    async with keeping(store) as cluster:
        await cluster.publisher().publish("kept", Number(0))
        monkeypatch.setattr(store, "change", change_and_end)

        await cluster.subscribe("kept", collector, start="first")

        await until(lambda: collector.messages)
        assert collector.messages == [Number(0)]


async def test_key_survives_local_reactivation():
    async with keeping() as cluster:
        publish = cluster.publisher().publish
        await publish("kept", Number(1), idempotency_key="one")
        await end_topic(cluster)

        again = await publish("kept", Number(1), idempotency_key="one")
        other = await publish("kept", Number(2), idempotency_key="two")

        assert (again.sequence, other.sequence) == (1, 2)


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.parametrize("is_grain", [False, True])
def test_resubscribe_at_position_has_no_duplicates(guarantee: Any, is_grain: bool):
    got = list[int]()

    async def handle(context: Any, cluster: Any, subscriber: Any) -> None:
        origin = TopicMessage.of(context)
        assert origin is not None
        await asyncio.sleep(0.005)
        got.append(origin.sequence)
        if len(got) == 20:
            await cluster.unsubscribe("kept", subscriber)
            await cluster.subscribe("kept", subscriber, guarantee=guarantee, start=origin.position)

    class Resuming(Grain):
        async def on_receive(self, number: int) -> None:
            await handle(self.context, self.context.cluster, self)

    async def story(sim: Simulation) -> int:
        await sim.open_database()
        members = [await sim.add_member(name) for name in "abc"]
        run, cluster = members[0].process.run, members[0].cluster

        async def function(context: Any) -> None:
            await handle(context, cluster, function)

        await run(
            cluster.subscribe("kept", cluster.grain(Resuming, "ada") if is_grain else function, guarantee=guarantee)
        )
        await run(cluster.publisher().publish_batch("kept", range(200)))
        await sim.sleep(10)
        return sum(member.cluster.pubsub.statistics().failed for member in members)

    config = TopicsConfig(deliveries_max=1)
    failed = Simulation(Stage(kinds=lambda _: [Resuming], extensions=lambda _: [Topics(None, config, keep=KEEP)])).run(
        story
    )

    assert (got, failed) == (list(range(1, 201)), 0)


def test_exact_name_beats_pattern():
    topics = Topics(keep={"room/*": timedelta(minutes=1), "room/1": timedelta(hours=1)})

    assert (topics._retention.keep_s("room/1"), topics._retention.keep_s("room/2")) == (3600, 60)


@pytest.mark.parametrize("was_subscribed", [False, True])
async def test_start_survives_concurrent_change(was_subscribed: bool):
    inbox: dict[str, list[Any]] = {}
    ada = ClusterIdentity("user", "ada")
    async with keeping(kinds=[user_kind(inbox)]) as cluster:
        await cluster.publisher().publish("kept", Number(1))
        if was_subscribed:
            await cluster.subscribe("kept", ada)
            await asyncio.gather(cluster.unsubscribe("kept", ada), cluster.subscribe("kept", ada, start="first"))
        else:
            await asyncio.gather(cluster.subscribe("kept", ada, start="first"), cluster.subscribe("kept", ada))

        await cluster.publisher().publish("kept", Number(2), wait_for="delivered")

        assert [message for message, _ in inbox["ada"]] == [Number(1), Number(2)]


async def test_sole_process_drains_memory_log():
    inbox: dict[str, list[Any]] = {}
    async with Cluster("kept", kinds=[user_kind(inbox)], extensions=[Topics(keep=KEEP)]) as cluster:
        await cluster.subscribe("kept", ClusterIdentity("user", "ada"))
        await cluster.publisher().publish("kept", Number(1))

    assert [message for message, _ in inbox.get("ada", ())] == [Number(1)]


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


@pytest.mark.thorough
@pytest.mark.parametrize(("topic", "batch_size"), [("kept", 22), ("plain", 22), ("plain", 1)])
def test_poison_crashes_do_not_grow_with_batch(topic: str, batch_size: int):
    got, kinds = list[int](), list[Any]()

    class Fragile(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)
            if number == 20:
                await asyncio.Event().wait()

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        host = await sim.add_member("host")
        run, cluster = host.process.run, host.cluster
        await run(cluster.subscribe(topic, cluster.grain(Fragile, "ada"), guarantee="at_least_once"))
        for first in range(0, 22, batch_size):
            await run(cluster.publisher().publish_batch(topic, range(first, first + batch_size)))
        kinds.append(Fragile)
        while 21 not in got:
            crashes = got.count(20)
            member = await sim.add_member(f"member{crashes}")
            await sim.until(lambda crashes=crashes: got.count(20) > crashes or 21 in got, 100)
            member.crash(power=False)
        assert cluster.pubsub.statistics().dead_lettered == 1

    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Topics(keep=KEEP)])).run(story)

    assert got.count(20) <= LOSSES_MAX + 2


@pytest.mark.parametrize("is_grain", [False, True])
@pytest.mark.parametrize(("count", "is_lost"), [(1, False), (100, True)])
def test_sole_process_warns_only_if_undrained(is_grain: bool, count: int, is_lost: bool):
    got: list[object] = []

    async def slow(message: object) -> None:
        await asyncio.sleep(2.5)  # virtual time
        got.append(message)

    class Slow(Grain):
        async def on_receive(self, number: int) -> None:
            await slow(number)

    async def publish_and_stop() -> None:
        async with Cluster("kept", kinds=[Slow], extensions=[Topics(keep=KEEP)]) as cluster:
            await cluster.subscribe("kept", cluster.grain(Slow, "a") if is_grain else slow, guarantee="at_least_once")
            await cluster.publisher().publish_batch("kept", range(count))

    with capture_logs() as logs:
        virtual_clock.run(publish_and_stop())

    assert (len(got) < count, "kept only in memory" in str(logs)) == (is_lost, is_lost)


async def test_shutdown_publish_is_not_lost_silently():
    got: list[int] = []

    class Ledger(Grain):
        async def on_receive(self, number: int) -> None:
            got.append(number)

    class Till(Grain):
        async def open(self) -> None: ...

        async def on_stopping(self) -> None:
            await self.context.cluster.publisher().publish("kept", 1, wait_for="accepted")

    config = ClusterConfig(shutdown_timeout_s=1)
    with capture_logs() as logs:
        async with Cluster("kept", kinds=[Ledger, Till], extensions=[Topics(keep=KEEP)], config=config) as cluster:
            await cluster.subscribe("kept", cluster.grain(Ledger, "a"), guarantee="at_least_once")
            await cluster.grain(Till, "a").open()

    assert got or "kept only in memory" in str(logs)


async def test_drain_is_not_logged_as_slow_on_stopping():
    class Stuck(Grain):
        async def on_receive(self, number: int) -> None:
            await asyncio.Event().wait()

    config = ClusterConfig(shutdown_timeout_s=1)
    with capture_logs() as logs:
        async with Cluster("kept", kinds=[Stuck], extensions=[Topics(keep=KEEP)], config=config) as cluster:
            await cluster.subscribe("kept", cluster.grain(Stuck, "a"), guarantee="at_least_once")
            await cluster.publisher().publish("kept", 1)

    assert "kept only in memory" in str(logs)
    assert "on_stopping cancelled" not in str(logs)


def test_reader_reports_expired_messages(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.pubsub.engine.persistent_log.RECENT_COUNT_MAX", 1)
    gaps: list[TopicGap] = []

    async def read_late(cluster: Cluster) -> None:
        cluster.system.event_stream.subscribe(TopicGap, gaps.append)
        await cluster.publisher().publish_batch("room/7", [1, 2, 3])
        (first,) = await numbers(cluster, "room/7", 1, start="first")
        await numbers(cluster, "room/7", 2, after=first.position)
        await asyncio.sleep(70)  # virtual time
        await cluster.publisher().publish("room/7", 4)
        await asyncio.sleep(10)
        left = await numbers(cluster, "room/7", 1, start="first")
        assert not gaps
        assert await numbers(cluster, "room/7", 1, after=first.position) == left

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        await member.process.run(read_late(member.cluster))

    with logged() as events:
        Simulation(Stage(kinds=lambda _: [], extensions=lambda _: [Topics(keep=KEEP)])).run(story)

    assert [(gap.subscriber, gap.sequence, gap.missing) for gap in gaps] == [("cluster.messages", 4, 2)]
    assert "topic messages missing" in events


@pytest.mark.parametrize("topic", ["kept", "plain"])
@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
@pytest.mark.short_lease
def test_crash_during_activation_redelivers(topic: str, guarantee: Any):
    got, kinds = list[object](), list[Any]()

    class User(Grain):
        async def on_started(self) -> None:
            got.append("start")
            await asyncio.sleep(1)  # virtual time

        async def on_receive(self, number: int) -> None:
            got.append(number)

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        host = await sim.add_member("host")
        run, cluster = host.process.run, host.cluster
        await run(cluster.subscribe(topic, cluster.grain(User, "ada"), guarantee=guarantee))
        kinds.append(User)
        killed = await sim.add_member("killed")
        await run(cluster.publisher().publish_batch(topic, [1, 2]))
        await sim.until(lambda: bool(got), 10)
        killed.crash(power=False)
        await sim.add_member("next")
        await sim.sleep(30)

    config = TopicsConfig(deliveries_max=1)
    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Topics(config=config, keep=KEEP)])).run(story)

    assert got == ["start", "start", 1, 2]


@pytest.mark.thorough
@pytest.mark.parametrize(("guarantee", "crashes"), [("at_most_once", 2), ("at_least_once", LOSSES_MAX)])
def test_repeated_activation_crash_abandons_batch(guarantee: Any, crashes: int):
    hosts, kinds = list[str](), list[Any]()

    class Fragile(Grain):
        async def on_started(self) -> None:
            hosts.append(self.context.system.id)
            await asyncio.Event().wait()

        async def on_receive(self, number: int) -> None: ...

    async def story(sim: Simulation) -> None:
        await sim.open_database()
        host = await sim.add_member("host")
        run, cluster = host.process.run, host.cluster
        await run(cluster.subscribe("plain", cluster.grain(Fragile, "ada"), guarantee=guarantee))
        kinds.append(Fragile)
        await run(cluster.publisher().publish_batch("plain", range(10)))
        for number in range(crashes):
            member = await sim.add_member(f"member{number}")
            await sim.until(lambda member=member: member.id in hosts, 100)
            member.crash(power=False)
        spare = await sim.add_member("spare")
        await sim.sleep(30)
        assert (cluster.pubsub.statistics().failed, spare.id in hosts) == (10, False)

    Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Topics()])).run(story)


@pytest.mark.parametrize("answer", ["refused", "not reached"])
async def test_untaken_delivery_is_lost_at_stop(monkeypatch, answer):
    async with keeping() as cluster:
        collector, runtime = Collector(), cluster.pubsub._runtime
        await cluster.subscribe("kept", collector)
        await cluster.publisher().publish("kept", Number(0), wait_for="delivered")
        topic, held = runtime.dispatchers["kept"], []
        await until(lambda: not topic.flights.open)

        with monkeypatch.context() as patch:
            patch.setattr(type(runtime.delivery), "take", lambda *_: held.append(None))
            await cluster.publisher().publish_batch("kept", [Number(1), Number(2)])
            await until(lambda: held and topic.flights.open)
        [number] = topic.flights.open
        if answer == "refused":
            topic.flights.reported(
                DeliveryReport(
                    number, False, (), [PartialDelivery(index=0, error=("NotHereError", ""), returned=Returned.FAILED)]
                )
            )
        else:
            topic.flights.fail(topic.flights.open[number], UnreachableError("no connection"))
        runtime.topics["kept"].abort_now()

        assert runtime.statistics.failed == 2
    assert collector.messages == [Number(0)]
