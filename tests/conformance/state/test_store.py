"""The state store suite, in memory and on the identity storages."""

import itertools
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest

from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.interfaces.state_index import Index, IndexWrite
from dbgrains.interfaces.state_store import UNNAMED, FencedContext, KeyRange, Write
from dbgrains.lookups.db.storage import Claimed, LeaseTerms
from dbgrains.model.identity import ClusterIdentity, key_form, shard_of
from dbgrains.state.database_store import PagedDatabaseStore
from dbgrains.state.memory import MemoryStateStore
from dbgrains.testing.conformance.state_index import IndexedStoreSuite
from dbgrains.testing.conformance.state_store import StateStoreSuite
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.activation import IDENTITY, Activation
from tests.conformance.support.storage_factories import Factory, MemoryFactory, ServerFactory
from tests.support.claims import claim
from tests.support.redis_deployments import ClusterServers


class InMemory:
    @pytest.fixture
    def activate(self) -> Any:
        store, tokens = MemoryStateStore(), itertools.count(1)

        async def next_activation(identity: ClusterIdentity = IDENTITY) -> tuple[FencedContext, MemoryStateStore]:
            return Activation(next(tokens), cluster_identity=identity), store

        return next_activation


class TestStatesInMemory(InMemory, StateStoreSuite, IndexedStoreSuite):
    """Records of values and maps."""

    ends_pages_by_bytes = True


class OnAnIdentityStorage:
    """Each activation is on another member, which has taken the record over."""

    store: Any

    @pytest.fixture
    async def activate(self, factory: Factory) -> Any:
        numbers = itertools.count(1)
        owned: dict[str, tuple[str, int]] = {}
        cluster = f"states-{uuid.uuid4().hex[:12]}"

        async def next_activation(identity: ClusterIdentity = IDENTITY) -> tuple[FencedContext, Any]:
            member, key = f"m{next(numbers)}", key_form(identity.kind, identity.identity)
            storage = await factory.open(cluster, LeaseTerms(3600, 3600, 0))
            shard = shard_of(key, storage.shards)
            await storage.join(shard, member, "n", "h:1", 0)
            if key in owned:
                await storage.release(shard, owned[key][0], [(key, owned[key][1])])
            [reply] = await claim(storage, (key, 1), member=member, shard=shard)
            assert isinstance(reply, Claimed), reply
            owned[key] = member, reply.token
            return Activation(reply.token, member, identity), self.store(storage)

        return next_activation

    async def test_unnamed_value_change_preserves_indexes(self, activate: Any) -> None:
        activation, store = await activate()

        async def lacking() -> list[str]:
            return [name async for _, names in store.not_indexed("counter", "~v1_a") for name in names]

        await store.write(activation, 0, Write({UNNAMED: b"1"}, index=IndexWrite("~v1_a", {"*": b""})))

        await store.write(activation, 1, Write({UNNAMED: b"2"}, index=IndexWrite("~v1_a")))
        assert await lacking() == []
        await store.write(activation, 2, Write({UNNAMED: None}, index=IndexWrite("~v1_a")))

        assert await lacking() == []


class InMemoryDatabase(OnAnIdentityStorage):
    @pytest.fixture
    async def factory(self) -> AsyncIterator[Factory]:
        factory = MemoryFactory()
        yield factory
        await factory.close()


class InValkey(OnAnIdentityStorage):
    @pytest.fixture
    async def factory(self, valkey: RedisServer) -> AsyncIterator[Factory]:
        factory = ServerFactory(valkey)
        yield factory
        await factory.close()


class InRedis(OnAnIdentityStorage):
    @pytest.fixture
    async def factory(self, redis_server: RedisServer) -> AsyncIterator[Factory]:
        factory = ServerFactory(redis_server)
        yield factory
        await factory.close()


class InRedisCluster(OnAnIdentityStorage):
    @pytest.fixture
    async def factory(self, cluster_servers: ClusterServers) -> AsyncIterator[Factory]:
        factory = ServerFactory(cluster_servers)  # type: ignore[arg-type]  # only its URL is used
        yield factory
        await factory.close()


class Forwarding:
    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        return getattr(self._store, name)


class TestForwardingWrapper(StateStoreSuite, IndexedStoreSuite):
    """`isinstance` with a runtime protocol does not see this store's methods."""

    @pytest.fixture
    def activate(self):
        store, tokens = Forwarding(MemoryStateStore()), itertools.count(1)

        async def next_activation(identity=IDENTITY):
            return Activation(next(tokens), cluster_identity=identity), store

        return next_activation


class TestStatesInMemoryDatabase(InMemoryDatabase, StateStoreSuite, IndexedStoreSuite):
    store = PagedDatabaseStore
    ends_pages_by_bytes = True


class TestStatesInValkey(InValkey, StateStoreSuite, IndexedStoreSuite):
    store = PagedDatabaseStore
    ends_pages_by_bytes = True


class TestStatesInRedis(InRedis, StateStoreSuite, IndexedStoreSuite):
    store = PagedDatabaseStore
    ends_pages_by_bytes = True


@pytest.mark.thorough
class TestStatesInRedisCluster(InRedisCluster, StateStoreSuite, IndexedStoreSuite):
    store = PagedDatabaseStore
    ends_pages_by_bytes = True


async def test_querying_writers_completes_no_index(valkey: RedisServer):
    storage, index = RedisIdentityStorage(valkey.url), Index("order", "status", "v1_a")
    await storage.start("asked", LeaseTerms(3600, 3600, 0), operation_timeout_s=5)
    try:
        await storage.join(0, "m", "n", "h:1", 0)
        assert await storage.complete(0, "order", {"status": "v1_a"}, ["m"]) == ""
        assert await storage.find(0, index, KeyRange(), 1) == []
        valkey.reply_to("HSET", "{dg:asked:0}:M", "last", "1")  # like a 0.1.0 member, which has no indexes

        assert await storage.complete(0, "order", {}, []) == "m"
        assert await storage.complete(0, "order", {}, ["m"]) == ""

        assert await storage.find(0, index, KeyRange(), 1) is None
    finally:
        await storage.stop()
