"""Topics that move from one database to another in a file."""

import uuid

import pytest
from redis.asyncio import Redis

from dbgrains import PID, ClusterIdentity, PostgresSubscriberStore, RedisSubscriberStore
from dbgrains.backends.postgres.topics import PostgresTopics
from dbgrains.backends.redis.subscribers import RedisTopics
from dbgrains.backends.topic_database import started
from dbgrains.backup.file_format import FORMAT, ExportWriter, Head, check_export, read_topics
from dbgrains.backup.topics import export_topics, import_topics
from dbgrains.pubsub.codec import stored
from dbgrains.pubsub.message_log import Changed, StoredBatch
from dbgrains.pubsub.messages import Content, PublishKey
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.subscription import TopicSubscription
from dbgrains.remote.serializer import Serializers
from tests.multiprocess.support.commands import run_well
from tests.support.backup import exported, postgres_place
from tests.support.postgres_servers import new_postgres
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

TOPIC = "orders/é:M *"
EPOCH = 4_000_000_000_000
"""From a database whose clock is far ahead."""
GRAIN = TopicSubscription(ClusterIdentity(kind="cart", identity="ada"), "at_least_once")
ACTOR = TopicSubscription(PID("127.0.0.1:1", "page", "member"))
CURSORS = {GRAIN.key: Position(EPOCH, 2), f"failed:{GRAIN.key}": Position(EPOCH, 1)}
BATCHES = [StoredBatch(Position(EPOCH, 2 * n), 2, n, bytes([n]) * 400_000) for n in range(1, 6)]


@pytest.fixture(params=["to postgres", "to redis"])
def databases(request, valkey, postgres):
    name = uuid.uuid4().hex
    both = (
        RedisTopics(name, RedisSubscriberStore(valkey.url, timeout_s=10)),
        PostgresTopics(name, PostgresSubscriberStore(postgres.dsn), None),
    )
    return both if request.param == "to postgres" else both[::-1]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.jsonl"


async def fill(database, batches=BATCHES):
    store = database.store
    async with started(store, database.cluster):
        await store.restore(TOPIC, EPOCH, [GRAIN, ACTOR])
        await store.log.move(TOPIC, EPOCH, {**CURSORS, ACTOR.key: Position(EPOCH, 2)}, 600)
        await store.log.note_active(TOPIC, True)
        for batch in batches:
            await store.log.append(TOPIC, EPOCH, batch, 600)
        await store.close(TOPIC, EPOCH, 10)


async def export(database, path):
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        await export_topics(database, writer)
        writer.finish()
    check_export(path)


async def import_(database, path):
    return await import_topics(database, path)


@pytest.mark.parametrize("batches", [BATCHES, []], ids=["with messages", "without"])
async def test_repeated_import_completes_topic(databases, path, batches):
    source, target = databases
    await fill(source, batches)
    await export(source, path)
    interrupted = path.with_suffix(".part")
    interrupted.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:3]))

    for file in (interrupted, path, path):
        assert (await import_(target, file)).count == 1

    async with target.reading():
        opened, log = await target.store.open(TOPIC), target.store.log
        assert (opened.subscriptions, opened.sequence, opened.epoch > EPOCH) == ((GRAIN,), 10, True)
        assert (await log.positions(TOPIC), await log.active()) == (CURSORS, [TOPIC])
        assert await log.read(TOPIC, Position(0, 0), 10**7) == batches


async def test_idempotency_keys_of_the_last_day_are_indexed(databases, path):
    source, target = databases
    keys = [bytes([n]) * 16 for n in range(3)]
    batches = []
    for n, (hours, digest) in enumerate([(25, keys[0] * 2), (23, keys[1] * 2), (1, keys[2])], 1):  # the last is a job's
        data = stored(Content([], []), [PublishKey(digest, 0, 1)], Serializers())
        batches.append(StoredBatch(Position(EPOCH, n), 1, EPOCH - hours * 3_600_000, data))
    await fill(source, batches)
    await export(source, path)

    await import_(target, path)

    async with target.reading():
        assert await target.store.log.find_keys(TOPIC, keys) == {keys[1]: Position(EPOCH, 2)}


async def test_active_topic_is_not_fenced_or_overwritten(databases, path):
    source, _ = databases
    await fill(source)
    await export(source, path)

    assert (await import_(source, path)).skipped == [TOPIC]

    async with source.reading():
        assert await source.store.change(TOPIC, EPOCH, [], []) is Changed.DONE
        assert await source.store.find_missing(TOPIC, [GRAIN, ACTOR]) == []


async def test_expired_log_keeps_its_end(databases, path):
    async def until_expired(log):
        async def is_empty():
            return not await log.read(TOPIC, Position(0, 0), 1)

        await until(is_empty)

    source, target = databases
    await fill(source, [])
    async with source.reading():
        await source.store.log.append(TOPIC, EPOCH, BATCHES[-1], 0.001)
        await source.store.log.expire(TOPIC, EPOCH, before_ms=100)
        await until_expired(source.store.log)

    await export(source, path)
    await import_(target, path)

    async with target.reading():
        await until_expired(target.store.log)
        assert (await target.store.log.look(TOPIC))[:2] == (11, Position(EPOCH, 10))
        assert await target.store.log.positions(TOPIC) == CURSORS


async def test_postgres_snapshot_includes_topics(path, postgres, monkeypatch):
    live = PostgresTopics("snapshot", PostgresSubscriberStore(postgres.dsn), None)
    await fill(live, BATCHES[:1])
    backend = postgres_place("snapshot", postgres.dsn)
    backend.topics = PostgresTopics("snapshot", PostgresSubscriberStore(postgres.dsn), backend.states.pool)
    subscribers = backend.topics.subscribers

    async def publish_first(topic):
        await fill(live)
        return await subscribers(topic)

    monkeypatch.setattr(backend.topics, "subscribers", publish_first)
    await exported(backend, path, "snapshot")

    assert [batch.last for part in read_topics(path) for batch in part.batches] == [BATCHES[0].last]


@pytest.mark.timeout(200)
async def test_application_supplies_stores(path, valkey, postgres):
    name, program = uuid.uuid4().hex, path.with_suffix(".py")
    program.write_text(
        "from datetime import timedelta\n"
        "from dbgrains import Cluster, Topics\n"
        f"old = Cluster({name!r}, postgres={postgres.dsn!r})\n"
        f"new = Cluster({name!r}, redis={valkey.url!r}, extensions=[Topics(keep={{'orders*': timedelta(hours=1)}})])\n"
    )
    await fill(PostgresTopics(name, PostgresSubscriberStore(postgres.dsn), None))

    await run_well("export", "--out", str(path), "--program", f"{program}:old")
    assert "1 topic was imported" in await run_well("import", str(path), "--program", f"{program}:new")

    async with Redis.from_url(valkey.url) as redis:
        [log] = await redis.keys(f"{{dg:{name}:T:*}}:M")
        assert await redis.xlen(log) == len(BATCHES)
        assert await redis.ttl(log) == -1


async def test_export_reads_a_database_that_has_only_the_topics_of_0_10_0(path):
    with new_postgres() as server:
        await fill(PostgresTopics("old", PostgresSubscriberStore(server.dsn), None), BATCHES[:1])
        backend = postgres_place("old", server.dsn)
        backend.topics = PostgresTopics("old", PostgresSubscriberStore(server.dsn), backend.states.pool)
        async with backend.topics.reading(), backend.topics.store.pool.connection() as connection:
            await connection.execute("DROP TABLE dbgrains_publish_keys CASCADE")

        await exported(backend, path, "old")

    assert [batch.last for part in read_topics(path) for batch in part.batches] == [BATCHES[0].last]
