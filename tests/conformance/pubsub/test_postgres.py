"""The suites of subscriber stores and message logs on PostgreSQL."""

import asyncio
import os
import signal
import time
import uuid
from contextlib import nullcontext
from datetime import timedelta

import pytest

from dbgrains import Cluster, ClusterIdentity, RemoteConfig, Topics
from dbgrains.backends.postgres.topics import MEASURE_BATCH, READ_BATCH, TRIM_BATCH, PostgresSubscriberStore
from dbgrains.errors import StorageUnavailableError
from dbgrains.pubsub.message_log import Changed, StoredBatch
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscription import AT_LEAST_ONCE, TopicSubscription
from dbgrains.testing.conformance.message_log import MessageLogSuite
from dbgrains.testing.conformance.subscriber_store import MakeStore, SubscriberStoreSuite
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.support.topics import user_kind
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")


@pytest.fixture(scope="module")
def make_store(postgres: PostgresServer) -> MakeStore:
    return lambda: PostgresSubscriberStore(postgres.dsn, timeout_s=20.0)


class TestSubscribers(SubscriberStoreSuite): ...


class TestMessages(MessageLogSuite): ...


@pytest.mark.gate
async def test_unacknowledged_write_may_be_applied(postgres: PostgresServer):
    store = PostgresSubscriberStore(postgres.dsn, timeout_s=0.5)
    await store.start("unsure")
    try:
        opened = await store.open("orders")
        async with store.pool.connection() as other, other.transaction():
            await other.execute("LOCK TABLE dbgrains_messages IN EXCLUSIVE MODE")
            with pytest.raises(StorageUnavailableError) as caught:
                await store.log.append("orders", opened.epoch, StoredBatch(Position(1, 1), 1, 1, b"tea"), 60.0)
    finally:
        await store.stop()

    assert caught.value.was_sent


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
async def test_silent_connection_is_replaced(postgres: PostgresServer, in_transaction: bool):
    store = PostgresSubscriberStore(postgres.dsn, timeout_s=0.5, connections=1)
    await store.start("silent")
    async with store.pool.connection() as connection:
        backend = connection.get_server_pid()

    async def ask_in_vain() -> None:
        async with store.pool.connection() as connection, connection.transaction() if in_transaction else nullcontext():
            os.kill(backend, signal.SIGSTOP)
            await connection.fetchval("SELECT 1")

    try:
        with pytest.raises(StorageUnavailableError):
            await asyncio.wait_for(ask_in_vain(), 20)

        assert await store.log.look("orders") is None
    finally:
        os.kill(backend, signal.SIGCONT)
        await store.stop()


@pytest.mark.slow
async def test_log_is_trimmed_after_external_changes(postgres: PostgresServer):
    store = PostgresSubscriberStore(postgres.dsn, timeout_s=20.0)
    await store.start("long")
    count = 2 * MEASURE_BATCH + 500

    async def run(statement: str) -> None:
        async with store.pool.connection() as connection:
            await connection.execute(statement)

    async def add(first: int, last: int, data: str) -> None:
        rows = f"SELECT 'long', 'orders', 1, n, 1, 5, '{data}' FROM generate_series({first}, {last}) AS n"
        await run(f"INSERT INTO dbgrains_messages {rows}")

    async def trimmed_to(bytes_max: int) -> tuple[int, int]:
        while await store.log.trim("orders", epoch, 0, bytes_max, 0):
            pass
        summary = await store.log.look("orders")
        return summary.first, summary.size_bytes

    try:
        epoch = (await store.open("orders")).epoch
        await add(1, count, "ab")
        await add(count + 1, count + 100, "x" * 100)
        whole = 2 * count + 10_000

        assert (await store.log.look("orders")).size_bytes == 2 * (count + 100)  # estimated from the oldest rows
        assert await trimmed_to(whole) == (1, whole)
        assert await trimmed_to(whole - 2_999) == (1_501, whole - 3_000)

        await run(f"DELETE FROM dbgrains_messages WHERE cluster = 'long' AND sequence > {count}")  # lost writes
        await add(count + 101, count + 101, "ab")
        assert await trimmed_to(whole - 10_000) == (1_501, whole - 12_998)

        await add(1, 1_500, "ab")  # a lost trim
        assert await trimmed_to(whole - 10_000) == (2, whole - 10_000)
    finally:
        await store.stop()


@pytest.fixture
async def store(make_store):
    store = make_store()
    await store.start(uuid.uuid4().hex)
    yield store
    await store.stop()


async def leave_unused(store, topic, *, ages_h):
    """Store a message of each age, as an activation that has ended. Returns its epoch."""
    epoch = (await store.open(topic)).epoch
    for sequence, age_h in enumerate(ages_h, 1):
        batch = StoredBatch(Position(epoch, sequence), 1, int((time.time() - age_h * 3600) * 1000), b"hello")
        await store.log.append(topic, epoch, batch, 3600)
    await store.close(topic, epoch, len(ages_h))
    return epoch


def chat_on(postgres, store):
    topics = Topics(PostgresSubscriberStore(postgres.dsn, timeout_s=20), keep={"room/*": timedelta(hours=1)})
    name, _ = store.row_key("any")
    return Cluster(name, kinds=[user_kind({})], remote=RemoteConfig.bind_to_localhost(), extensions=[topics])


async def retained(store, topic):
    return [batch.last.sequence for batch in await store.log.read(topic, Position(0, 0), 1000)]


async def until_empty(store, topic):
    async def is_empty():
        return not await retained(store, topic)

    await until(is_empty, 20)


@pytest.mark.slow
async def test_messages_of_unused_topics_expire(postgres, store):
    async with store.pool.connection() as connection:
        first_page = "INSERT INTO dbgrains_topics SELECT $1, $2::text || n, 1 FROM generate_series(1, $3) AS n"
        await connection.execute(first_page, *store.row_key("empty"), READ_BATCH)
    await leave_unused(store, "not in keep", ages_h=[3, 2])
    await leave_unused(store, "room/mixed", ages_h=[3, 2, 0.5, 0])
    await leave_unused(store, "room/old", ages_h=[2] * (TRIM_BATCH + 5))

    async with chat_on(postgres, store) as cluster:
        await until_empty(store, "room/old")

        assert await store.log.look("room/old") is None
        assert await retained(store, "room/mixed") == [3, 4]
        assert await retained(store, "not in keep") == [1, 2]
        assert (await cluster.publisher().publish("room/old", "back")).sequence == TRIM_BATCH + 6


async def test_keys_of_unused_topic_expire_without_their_messages(postgres, store):
    """0.10.0 deletes messages, and leaves their keys."""
    epoch, keys = await leave_unused(store, "room/1", ages_h=[]), [n.to_bytes(16) for n in range(TRIM_BATCH + 5)]
    await store.log.append("room/1", epoch, StoredBatch(Position(epoch, 1), 1, 1, b"old", indexed_keys=keys), 3600)
    async with store.pool.connection() as connection:
        await connection.execute("DELETE FROM dbgrains_messages WHERE cluster = $1", store.row_key("any")[0])

    async def has_no_keys():
        return not await store.log.find_keys("room/1", keys)

    assert not await has_no_keys()
    async with chat_on(postgres, store):
        await until(has_no_keys, 20)


@pytest.mark.parametrize("handled", [1, 3])
async def test_subscriber_continues_after_topic_expires(postgres, store, handled):
    ada = TopicSubscription(ClusterIdentity("user", "ada"), AT_LEAST_ONCE)
    epoch = await leave_unused(store, "room/1", ages_h=[4, 3, 2])
    await store.change("room/1", epoch, [ada], [])
    await store.log.move("room/1", epoch, {ada.key: Position(epoch, handled)}, 3600)
    await store.open("room/1")  # an activation that crashed, so only the log knows the last sequence number

    async with chat_on(postgres, store) as cluster:
        await until_empty(store, "room/1")
        assert (await store.log.look("room/1")).size_bytes == 0
        result = await cluster.publisher().publish("room/1", "back", wait_for="delivered")

        assert (result.sequence, result.failed, cluster.pubsub.statistics().failed) == (4, 0, 3 - handled)
        assert (await anext(cluster.messages("room/1", start="first"))).value == "back"


@pytest.mark.slow
async def test_sweep_skips_reactivated_topic(store):
    epoch = await leave_unused(store, "room/1", ages_h=[3, 2])
    await store.open("room/1")

    await store.log.expire("room/1", epoch, int(time.time() * 1000))

    assert await retained(store, "room/1") == [1, 2]


async def two_hours_later(store):
    async with store.pool.connection() as connection:
        await connection.execute(
            "UPDATE dbgrains_topics SET epoch = epoch - 7200000 WHERE cluster = $1", store.row_key("any")[0]
        )


async def stored_topics(store):
    async with store.pool.connection() as connection:
        rows = await connection.fetch(
            "SELECT topic FROM dbgrains_topics WHERE cluster = $1 UNION SELECT topic FROM dbgrains_positions "
            "WHERE cluster = $1 UNION SELECT topic FROM dbgrains_messages WHERE cluster = $1",
            store.row_key("any")[0],
        )
    return {topic for (topic,) in rows}


async def test_empty_topics_leave_no_rows(postgres, store):
    ada = TopicSubscription(ClusterIdentity("user", "ada"), AT_LEAST_ONCE)
    old = await leave_unused(store, "closed", ages_h=[])
    await store.open("crashed")
    await store.change("subscribed", await leave_unused(store, "subscribed", ages_h=[]), [ada], [])
    await leave_unused(store, "room/retained", ages_h=[0])
    left = await leave_unused(store, "room/left", ages_h=[2])
    await store.log.move("room/left", left, {ada.key: Position(left, 1)}, 3600)
    await store.log.expire("room/left", left, int(time.time() * 1000))
    await two_hours_later(store)
    await leave_unused(store, "recent", ages_h=[])

    async def is_swept():
        return await stored_topics(store) == {"subscribed", "room/retained", "recent"}

    async with chat_on(postgres, store):
        await until(is_swept, 5)

    assert await store.change("closed", old, [ada], []) is not Changed.DONE
    assert (await store.open("closed")).epoch > old


async def test_active_topic_survives_deletion_of_its_row(postgres, store, caplog):
    received = []

    async def is_swept():
        return not await stored_topics(store)

    async def collect(context):
        received.append(context.message)

    async with chat_on(postgres, store) as cluster:
        await cluster.publisher().publish("news", "unheard")
        await two_hours_later(store)
        async with chat_on(postgres, store):
            await until(is_swept, 5)
        await cluster.subscribe("news", collect)
        await cluster.publisher().publish("news", "heard", wait_for="delivered")

    assert received == ["heard"]
    assert "lost subscriptions" not in caplog.text
