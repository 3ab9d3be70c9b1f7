"""Reminders that commit atomically with state, on each database."""

import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.interfaces.state_store import MapWrite, ReminderWrite, SaveCode, SaveReply, Write
from dbgrains.jobs.queue.store import PAGE_MAX, Place
from dbgrains.lookups.db.storage import Claimed, LeaseTerms
from dbgrains.model.identity import shard_of
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.storage_factories import Factory, MemoryFactory, ServerFactory
from tests.support.claims import claim
from tests.support.redis_deployments import ClusterServers

GRAIN = "cart/ada%2F%7B"
HOUR_US = 3_600_000_000


class ReminderWrites:
    """The tests; `factory` opens storages."""

    async def test_reminders_commit_with_state(self, factory: Factory) -> None:
        storage: Any = await factory.open(f"both-{uuid.uuid4().hex[:12]}", LeaseTerms(3600, 3600, 0))
        shard = shard_of(GRAIN, storage.shards)
        await storage.join(shard, "m", "n", "h:1", 0)
        [claimed] = await claim(storage, (GRAIN, 1), member="m", shard=shard)
        assert isinstance(claimed, Claimed)
        reminders = storage.reminder_store()
        await reminders.start(storage._cluster)
        assert storage.keeps(reminders)

        async def write(version: int, **changes: ReminderWrite) -> SaveReply:
            text = str(version).encode()
            made = Write({"a": text}, {"m": MapWrite({b"k": text})}, changes)
            reply: SaveReply = await storage.write(shard, GRAIN, "m", claimed.token, version, made)
            return reply

        async def stored() -> dict[str, Any]:
            return {one.name: one for one in await reminders.of_grain(GRAIN)}

        later_us = reminders.now_us + HOUR_US
        called = await reminders.set(GRAIN, "fee", '{"method":"pay"}', due_us=1, delay_us=0, keep=False)

        new = ReminderWrite(later_us, later_us, '{"method":"new"}')
        assert await write(0, new=new, late=ReminderWrite(5, 5, '{"method":"late"}')) == SaveReply(SaveCode.OK, 1)
        found = await stored()
        assert (found["new"].due_us, found["new"].plan, found["new"].progress) == (later_us, new.plan, "{}")
        queue = shard_of(GRAIN, reminders.queues)
        page = await reminders.due(queue, Place(), PAGE_MAX)
        assert [one for _, one in page.due] == [called, found["late"]]
        assert (page.next_us, page.due[-1][0] > HOUR_US) == (later_us, True)

        acknowledged = ReminderWrite(later_us, later_us, called.plan, '{"done":1}', before=called.version)
        assert await write(1, fee=acknowledged, late=ReminderWrite()) == SaveReply(SaveCode.OK, 2)
        before = await stored()
        assert before.keys() == {"fee", "new"}
        assert before["fee"].progress == '{"done":1}'
        assert before["fee"].version > called.version

        refused = await write(2, new=ReminderWrite(), fee=acknowledged)
        gone = await write(2, new=ReminderWrite(), late=ReminderWrite(before=1))

        assert [refused, gone] == [SaveReply(SaveCode.OUTDATED, 2)] * 2
        assert await stored() == before
        assert dict((await storage.open(shard, GRAIN)).values) == {"a": b"1"}
        await reminders.stop()

    async def test_forget_precedes_reminders_of_same_write(self, factory: Factory) -> None:
        storage: Any = await factory.open(f"gone-{uuid.uuid4().hex[:12]}", LeaseTerms(3600, 3600, 0))
        shard = shard_of(GRAIN, storage.shards)
        await storage.join(shard, "m", "n", "h:1", 0)
        [claimed] = await claim(storage, (GRAIN, 1), member="m", shard=shard)
        assert isinstance(claimed, Claimed)
        reminders = storage.reminder_store()
        await reminders.start(storage._cluster)
        for name in ("fee", "called"):
            called = await reminders.set(GRAIN, name, "{}", due_us=1, delay_us=0, keep=False)

        async def forget(**changes: ReminderWrite) -> SaveReply:
            write = Write(reminders=changes, forgets=True)
            replies = [await storage.write(shard, GRAIN, "m", claimed.token, 0, write) for _ in range(2)]
            assert replies[0] == replies[1]
            return replies[0]

        outdated = await forget(called=ReminderWrite(before=1))
        kept = await reminders.count(GRAIN)
        reply = await forget(called=ReminderWrite(before=called.version), later=ReminderWrite(5, 5, '{"method":"x"}'))

        assert (outdated, kept, reply) == (SaveReply(SaveCode.OUTDATED), 2, SaveReply(SaveCode.OK))
        assert [one.name for one in await reminders.of_grain(GRAIN)] == ["later"]
        page = await reminders.due(shard_of(GRAIN, reminders.queues), Place(), PAGE_MAX)
        assert [one.name for _, one in page.due] == ["later"]
        await reminders.stop()


class TestMemory(ReminderWrites):
    @pytest.fixture
    async def factory(self) -> AsyncIterator[Factory]:
        factory = MemoryFactory()
        yield factory
        await factory.close()


class TestValkey(ReminderWrites):
    @pytest.fixture
    async def factory(self, valkey: RedisServer) -> AsyncIterator[Factory]:
        factory = ServerFactory(valkey)
        yield factory
        await factory.close()


class TestRedis(ReminderWrites):
    @pytest.fixture
    async def factory(self, redis_server: RedisServer) -> AsyncIterator[Factory]:
        factory = ServerFactory(redis_server)
        yield factory
        await factory.close()


class TestRedisCluster(ReminderWrites):
    @pytest.fixture
    async def factory(self, cluster_servers: ClusterServers) -> AsyncIterator[Factory]:
        factory = ServerFactory(cluster_servers)  # type: ignore[arg-type]  # only its URL is used
        yield factory
        await factory.close()


def test_other_server_is_not_colocated() -> None:
    one = RedisIdentityStorage("redis://localhost")

    assert one.keeps(RedisReminderStore("redis://localhost"))
    assert not one.keeps(RedisReminderStore("redis://localhost:6380"))
