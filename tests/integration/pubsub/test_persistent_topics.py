"""Persistent topics while members and the database fail."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    BatchingProducerConfig,
    Cluster,
    ClusterIdentity,
    ClusterState,
    Grain,
    GrainError,
    SingleNodeIdentityLookup,
    State,
    Topics,
    transaction,
)
from dbgrains.backends.redis.subscribers import RedisSubscriberStore
from dbgrains.config import RemoteConfig
from dbgrains.errors import DbgrainsError, FencedError, NoReplyError, StorageUnavailableError, UnreachableError
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.message_log import Changed, StoredBatch
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscriber_store import MemorySubscriberStore
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription
from dbgrains.testing.cluster_fixture import cluster_of
from tests.integration.support.clusters import give_up
from tests.support.topics import MESSAGES, QUICK, Collector, Number, subscribe_as_stored, user_kind
from tests.support.waiting import until

KEEP = {"kept": timedelta(hours=1)}


class Ledger(Grain, kind="ledger", transactional=False):
    """Writes down what it gets, in one transaction with its count."""

    seen = State(list[int], default=[])
    count = State(int, default=0)

    async def begin(self) -> None:
        await self.context.cluster.subscribe("kept", self, guarantee="at_least_once", start="first")

    @transaction
    async def on_receive(self, message: Number) -> None:
        await self.count.save(self.count.value + 1)
        await asyncio.sleep(0)
        await self.seen.save([*self.seen.value, message.value])

    async def numbers(self) -> list[int]:
        assert self.count.value == len(self.seen.value)
        return self.seen.value


def members(store: MemorySubscriberStore, count: int = 3) -> Any:
    return cluster_of(
        count, kinds=[Ledger], messages=MESSAGES, client=True, extensions=lambda: [Topics(store, QUICK, keep=KEEP)]
    )


async def accepted(client: Any, number: int) -> None:
    """Publish until the topic has accepted it: once, because the topic remembers the key."""
    while True:
        try:
            await client.publisher().publish("kept", Number(number), idempotency_key=f"number-{number}", timeout=5)
        except DbgrainsError:
            await asyncio.sleep(0.02)
        else:
            return


@pytest.mark.gate
@pytest.mark.timeout(60)
@pytest.mark.short_lease
async def test_crashes_lose_no_accepted_message():
    async with members(MemorySubscriberStore(), 4) as cluster:
        ledger = cluster.client.grain(Ledger, "all", timeout=20)
        for number in range(20):
            await accepted(cluster.client, number)
        await ledger.begin()
        for number in range(20, 200):
            if number in (60, 120):
                kind, identity = (TOPIC_KIND, "kept") if number == 60 else ("ledger", "all")
                await cluster.kill(cluster.owner_of(identity, kind))
            await accepted(cluster.client, number)

        async with asyncio.timeout(30):
            while len(set(await ledger.numbers())) < 200:
                await asyncio.sleep(0.05)

        assert await ledger.numbers() == list(range(200))


@pytest.mark.gate
@pytest.mark.timeout(60)
@pytest.mark.short_lease
async def test_unacknowledged_batch_is_stored_once(monkeypatch: pytest.MonkeyPatch):
    store, is_written = MemorySubscriberStore(), asyncio.Event()
    async with members(store, 2) as cluster:
        await accepted(cluster.client, 1)
        append = store.log.append

        async def never_answering(*batch: Any) -> Changed:
            changed = await append(*batch)
            if not is_written.is_set():
                is_written.set()
                await asyncio.Event().wait()
            return changed

        monkeypatch.setattr(store.log, "append", never_answering)
        async with cluster.client.batching_producer("kept", BatchingProducerConfig(publish_timeout_s=30.0)) as producer:
            produced = [producer.produce(Number(number)) for number in (2, 3)]
            await is_written.wait()
            await cluster.kill(cluster.owner_of("kept", TOPIC_KIND))

            assert await asyncio.gather(*produced) == [2, 3]
            assert await producer.produce(Number(4)) == 4


async def test_key_survives_migration():
    async with members(MemorySubscriberStore(), 2) as cluster:
        publish = cluster.client.publisher().publish
        for number in (1, 2, 3):
            await publish("kept", Number(number), idempotency_key=f"order {number}")
        await cluster.leave(cluster.owner_of("kept", TOPIC_KIND))

        same = await publish("kept", Number(2), idempotency_key="order 2")
        with pytest.raises(GrainError, match="belongs to other messages"):
            await publish("kept", Number(4), idempotency_key="order 1")

        assert same.sequence == 2


@pytest.mark.gate
@pytest.mark.timeout(60)
@pytest.mark.short_lease
async def test_crashed_topic_resumes_automatically():
    async with members(MemorySubscriberStore()) as cluster:
        ledger = cluster.client.grain(Ledger, "all", timeout=20)
        await ledger.begin()
        owner = cluster.owner_of("kept", TOPIC_KIND)
        dispatcher = owner.pubsub._runtime.dispatchers["kept"]
        dispatcher.old_readers = asyncio.Semaphore(0)
        dispatcher.is_recent = lambda after: False  # its readers make no progress
        for number in range(10):
            await accepted(cluster.client, number)

        await cluster.kill(owner)

        async with asyncio.timeout(30):
            while await ledger.numbers() != list(range(10)):
                await asyncio.sleep(0.05)


async def test_transactional_handler_deduplicates():
    async with members(MemorySubscriberStore(), 1) as cluster:
        ledger = cluster.client.grain(Ledger, "all", timeout=20)
        await ledger.begin()
        await cluster.client.publisher().publish_batch("kept", [Number(0), Number(1)], wait_for="delivered")
        dispatcher = cluster.members[0].pubsub._runtime.dispatchers["kept"]
        cluster.members[0].pubsub._runtime.delivery._inboxes.clear()  # as in another process
        (reader,) = dispatcher.subscribers.values()
        reader.position = 0

        await cluster.client.publisher().publish("kept", Number(2), wait_for="delivered")

        assert await ledger.numbers() == [0, 1, 2]


async def end_topic(member: Cluster) -> None:
    member.pubsub._runtime.topics["kept"]._cell.deactivate()
    await until(lambda: not member.pubsub.statistics().topics)


@pytest.mark.parametrize("guarantee", ["at_most_once", "at_least_once"])
async def test_database_rollback_skips_no_message(guarantee: Any):
    store, collector = MemorySubscriberStore(), Collector()
    async with members(store, 1) as cluster:
        client, ledger = cluster.client, cluster.client.grain(Ledger, "all")
        await ledger.begin()
        await client.subscribe("kept", collector, guarantee=guarantee)
        for number in (1, 2, 3):
            await client.publisher().publish("kept", Number(number), wait_for="delivered")
        await end_topic(cluster.members[0])
        store._lists["kept"].sequence = 0  # as if it had been killed
        for _ in (3, 2):
            store.log._logs["kept"].batches.pop()

        for number in (4, 5, 6):
            await client.publisher().publish("kept", Number(number), wait_for="delivered")
            await end_topic(cluster.members[0])

        assert [message.value for message in collector.messages] == await ledger.numbers() == [1, 2, 3, 4, 5, 6]
        messages = client.messages("kept", after=collector.origins[2].position)
        assert [(await anext(messages)).value.value for _ in range(3)] == [4, 5, 6]


async def test_deduplication_spans_activations():
    store, collector = MemorySubscriberStore(), Collector()
    async with members(store, 1) as cluster:
        client, ledger, gaps = cluster.client, cluster.client.grain(Ledger, "all"), list[Any]()
        await ledger.begin()
        await client.subscribe("kept", collector, guarantee="at_least_once", on_gap=gaps.append)
        for number in range(7):
            await client.publisher().publish("kept", Number(number), wait_for="delivered")
            await end_topic(cluster.members[0])
        store.log._logs["kept"].positions.clear()
        cluster.members[0].pubsub._runtime.delivery._inboxes.clear()  # as in another process

        await client.publisher().publish("kept", Number(7), wait_for="delivered")

        assert [message.value for message in collector.messages] == await ledger.numbers() == list(range(8))
        assert not gaps


async def test_key_survives_several_activations():
    async with members(MemorySubscriberStore(), 1) as cluster:
        publish, results = cluster.client.publisher().publish, []
        for number in (1, 2, 3, 1, 2, 3):
            results.append(await publish("kept", Number(number), idempotency_key=f"order {number}"))
            await end_topic(cluster.members[0])

        assert results[:3] == results[3:]


class Splitter(Grain, kind="splitter"):
    """Makes messages of each one, with its headers: one in each way of sending."""

    async def on_receive(self, message: Number) -> None:
        context, root = self.context, self.context.system.root
        ledger = await context.cluster.get("all", "ledger")
        numbers, headers = (Number(message.value + more) for more in range(10)), context.headers
        await context.cluster.request_or_none("all", "ledger", next(numbers), headers=headers)
        context.send(ledger, next(numbers), headers)
        context.request(ledger, next(numbers), headers)
        for requests in (context, root):
            with suppress(NoReplyError):
                await requests.request_async(ledger, next(numbers), headers=headers)
            with suppress(NoReplyError):
                await requests.request_future(ledger, next(numbers), headers=headers)
        root.send(ledger, next(numbers), headers)
        root.request(ledger, next(numbers), None, headers)
        root.with_headers(headers).send(ledger, next(numbers))


async def test_derived_messages_are_all_applied():
    async with cluster_of(1, kinds=[Ledger, Splitter], messages=MESSAGES, topics=True) as cluster:
        member = cluster.members[0]
        await subscribe_as_stored(member, "news", member.grain(Splitter, "s"), guarantee="at_least_once")

        await member.publisher().publish("news", Number(1), wait_for="delivered")

        assert await member.grain(Ledger, "all").numbers() == list(range(1, 11))


@pytest.mark.gate
@pytest.mark.short_lease
async def test_crashed_actor_is_unsubscribed_on_delivery():
    async with members(MemorySubscriberStore()) as cluster:
        await cluster.client.publisher().publish("kept", Number(0))
        owner = cluster.owner_of("kept", TOPIC_KIND)
        other = next(one for one in cluster.members if one is not owner)
        await other.subscribe("kept", Collector(), guarantee="at_least_once")
        dispatcher = owner.pubsub._runtime.dispatchers["kept"]
        await cluster.kill(other)

        await cluster.client.publisher().publish("kept", Number(1))

        await until(lambda: not dispatcher.subscribers, timeout=20)
        assert owner.pubsub.statistics().removed == 1


@pytest.mark.slow
async def test_handler_resumes_after_rejoin():
    async with members(MemorySubscriberStore()) as cluster:
        await accepted(cluster.client, 0)
        owner = cluster.owner_of("kept", TOPIC_KIND)
        web = next(one for one in cluster.members if one is not owner)
        collector = Collector()
        await web.subscribe("kept", collector, guarantee="at_least_once")
        await cluster.client.publisher().publish("kept", Number(1), wait_for="delivered")

        give_up(web)
        for number in range(2, 6):
            await accepted(cluster.client, number)
        await until(lambda: web.state is ClusterState.RUNNING, timeout=20)
        await accepted(cluster.client, 6)

        await until(lambda: collector.messages[-1:] == [Number(6)], timeout=20)
        assert collector.messages == [Number(number) for number in range(1, 7)]


@pytest.mark.slow
@pytest.mark.parametrize("subscribes_again", [False, True])
async def test_new_handler_misses_nothing_after_rejoin(subscribes_again: bool):
    async with members(MemorySubscriberStore()) as cluster:
        await accepted(cluster.client, 0)
        web = next(one for one in cluster.members if one is not cluster.owner_of("kept", TOPIC_KIND))
        collector = Collector()
        await web.subscribe("kept", collector, guarantee="at_least_once")

        give_up(web)
        await until(lambda: web.state is ClusterState.RUNNING, timeout=20)
        await accepted(cluster.client, 1)
        if subscribes_again:
            await web.subscribe("kept", collector, guarantee="at_least_once")

        await until(lambda: collector.messages == [Number(1)])


class AwayStore(MemorySubscriberStore):
    """A store whose log does not answer, or answers and is not heard."""

    def __init__(self) -> None:
        super().__init__()
        self.losses: Sequence[str] = ()

    async def start(self, cluster: str) -> None:
        await super().start(cluster)
        append = self.log.append

        async def losing(topic: str, epoch: int, batch: StoredBatch, keep_s: float) -> Changed:
            if not self.losses:
                return await append(topic, epoch, batch, keep_s)
            loss, *self.losses = self.losses
            if loss == "answer":
                await append(topic, epoch, batch, keep_s)
            raise StorageUnavailableError(f"the {loss} was lost")

        self.log.append = losing  # type: ignore[method-assign]


@pytest.mark.gate
async def test_publishers_wait_out_log_outage():
    store = AwayStore()
    async with members(store, 1) as cluster:
        collector = Collector()
        await cluster.client.subscribe("kept", collector)
        store.losses = ["question", "answer", "answer", "question"]

        await asyncio.gather(*(cluster.client.publisher().publish("kept", Number(number)) for number in range(5)))
        await cluster.client.publisher().publish("kept", Number(5), wait_for="delivered")

        assert not store.losses
        assert sorted(message.value for message in collector.messages) == list(range(6))
        assert [origin.sequence for origin in collector.origins] == list(range(1, 7))


async def test_at_most_once_survives_topic_shutdown(
    monkeypatch: pytest.MonkeyPatch,
):
    store, answer, gaps = MemorySubscriberStore(), asyncio.Event(), list[Any]()
    async with members(store, 2) as cluster:
        publisher, collector = cluster.client.publisher(), Collector()
        await cluster.client.subscribe("kept", collector, on_gap=gaps.append)
        await publisher.publish("kept", Number(0), wait_for="delivered")
        owner, move, moved = cluster.owner_of("kept", TOPIC_KIND), store.log.move, list[Any]()

        async def slow_move(*change: Any) -> Changed:
            changed = await move(*change)
            moved.append(change)
            await answer.wait()
            return changed

        monkeypatch.setattr(store.log, "move", slow_move)
        await publisher.publish("kept", Number(1))
        await until(lambda: moved)  # the position is stored, and the message not sent yet

        dispatcher = owner.pubsub._runtime.dispatchers["kept"]
        leaving = asyncio.create_task(cluster.leave(owner))
        await until(lambda: dispatcher.log.is_stopping)
        answer.set()
        await leaving
        await publisher.publish("kept", Number(2), wait_for="delivered")

        assert collector.messages == [Number(0), Number(1), Number(2)]
        assert not gaps


@pytest.mark.slow
@pytest.mark.short_lease
async def test_absent_subscriber_keeps_position_after_crash(
    monkeypatch: pytest.MonkeyPatch,
):
    async with members(MemorySubscriberStore()) as cluster:
        publisher, collector = cluster.client.publisher(), Collector()
        await cluster.client.subscribe("kept", collector)
        await publisher.publish("kept", Number(0), wait_for="delivered")
        owner = cluster.owner_of("kept", TOPIC_KIND)
        runtime, attempts = owner.pubsub._runtime, list[object]()
        (cursor,) = runtime.dispatchers["kept"].subscribers.values()

        def refuse(_: object, deliver: object, flight: Any, __: object) -> float:
            attempts.append(deliver)
            monkeypatch.setattr("dbgrains.pubsub.engine.outcomes.pause_s", lambda *_: 3600.0)
            flight.fail(UnreachableError("no connection"))
            return 0.0

        monkeypatch.setattr(runtime, "post", refuse)
        monkeypatch.setattr(runtime, "responded", lambda *_: None)  # only `post` counts the bytes in flight
        await publisher.publish("kept", Number(1))
        await until(lambda: attempts and not cursor.sent_until)
        monkeypatch.undo()
        await runtime.dispatchers["kept"].log.committed()
        await cluster.kill(owner)
        await accepted(cluster.client, 2)

        await until(lambda: collector.count >= 3, timeout=20)
        assert collector.messages == [Number(0), Number(1), Number(2)]


async def test_shutdown_with_uncertain_append_stores_once(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("dbgrains.pubsub.topic.DRAIN_S", 0.01)
    store, is_back = MemorySubscriberStore(), asyncio.Event()
    async with members(store, 2) as cluster:
        publisher = cluster.client.publisher()
        await publisher.publish("kept", Number(0))
        owner, append, close, written = cluster.owner_of("kept", TOPIC_KIND), store.log.append, store.close, list[Any]()

        async def lost_append(*batch: Any) -> Changed:
            if is_back.is_set():
                return await append(*batch)
            if not written:
                written.append(await append(*batch))
            raise StorageUnavailableError("the answer was lost")

        async def slow_close(*end: Any) -> None:
            await is_back.wait()
            await close(*end)

        monkeypatch.setattr(store.log, "append", lost_append)
        monkeypatch.setattr(store, "close", slow_close)
        publishing = asyncio.create_task(publisher.publish("kept", Number(1)))
        await until(lambda: written)
        leaving = asyncio.create_task(cluster.leave(owner))
        with pytest.raises(FencedError, match="before it knew whether its messages were written"):
            await publishing
        is_back.set()
        await leaving
        await publisher.publish("kept", Number(2))

        messages = cluster.client.messages("kept", start="first")
        assert [(await anext(messages)).value for _ in range(3)] == [Number(0), Number(1), Number(2)]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_expiry_reports_lagging_subscriber(redis_url: str, is_killed: bool):
    store = RedisSubscriberStore(redis_url)
    ada = TopicSubscription(ClusterIdentity("user", "ada"), AT_LEAST_ONCE)
    name = f"expired-{is_killed:d}"
    await store.start(name)
    try:
        epoch = (await store.open("kept")).epoch
        await store.change("kept", epoch, [ada], [])
        await store.log.move("kept", epoch, {ada.key: Position(epoch, 2)}, 60)
        await store.log.append("kept", epoch, StoredBatch(Position(epoch, 7), 7, 1, b"seven"), 60)
        if not is_killed:
            await store.close("kept", epoch, 7)
        await store.log.expire("kept", epoch, before_ms=2)
    finally:
        await store.stop()
    topics = Topics(RedisSubscriberStore(redis_url), QUICK, keep=KEEP)

    async with Cluster(
        name,
        lookup=SingleNodeIdentityLookup(),
        remote=RemoteConfig.bind_to_localhost(),
        kinds=[user_kind({})],
        extensions=[topics],
    ) as cluster:
        result = await cluster.publisher().publish("kept", 8, wait_for="delivered")

        assert (result.sequence, result.failed, cluster.pubsub.statistics().failed) == (8, 0, 5)


async def test_expired_unused_log_leaves_nothing(redis_url: str):
    store = RedisSubscriberStore(redis_url)
    await store.start("expired")
    try:
        epoch = (await store.open("kept")).epoch
        await store.log.move("kept", epoch, {"grain:user/ada": Position(epoch, 0)}, 60)
        await store.log.append("kept", epoch, StoredBatch(Position(epoch, 1), 1, 1, b"one"), 60)

        await store.log.expire("kept", epoch, before_ms=2)
        await store.log.move("kept", epoch, {"grain:user/ada": None}, 60)

        assert await store.log.look("kept") is None
    finally:
        await store.stop()


@pytest.mark.parametrize("is_killed", [False, True])
async def test_expired_start_position_is_reported(redis_url: str, is_killed: bool):
    store, name, got = RedisSubscriberStore(redis_url), f"start-{is_killed:d}", []
    await store.start(name)
    try:
        epoch = (await store.open("kept")).epoch
        await store.log.append("kept", epoch, StoredBatch(Position(epoch, 7), 7, 1, b"seven"), 60)
        if not is_killed:
            await store.close("kept", epoch, 7)
        await store.log.expire("kept", epoch, before_ms=2)
    finally:
        await store.stop()

    async def note(context) -> None:
        got.append(context.message)

    topics = Topics(RedisSubscriberStore(redis_url), QUICK, keep=KEEP)
    async with Cluster(name, remote=RemoteConfig.bind_to_localhost(), extensions=[topics]) as cluster:
        with capture_logs() as logs:
            await cluster.subscribe("kept", note, guarantee="at_least_once", start=f"{epoch}-2")
        await cluster.publisher().publish("kept", 8, wait_for="delivered")

        assert (got, cluster.pubsub.statistics().failed) == ([8], 0 if is_killed else 5)
        assert is_killed == any(log["event"] == "topic messages may be missing" for log in logs)
