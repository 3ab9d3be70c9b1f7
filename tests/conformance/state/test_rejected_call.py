"""A transaction that fails after a map read checks the grain's stored version."""

import uuid
from contextlib import asynccontextmanager

import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    PostgresStateStore,
    RedisIdentityStorage,
    RemoteConfig,
    SingleNodeIdentityLookup,
    State,
    StateMap,
)
from dbgrains.interfaces.state_store import SaveCode, SaveReply, StoredValues, Write
from dbgrains.state.store_selection import declared_state_store
from dbgrains.testing.cluster_fixture import open_storage

STORES = {}


class Hall(Grain, transactional=True):
    plan = State(str, default="")
    seats = StateMap(str, str)

    async def draw(self) -> None:
        self.plan.value = "x" * 100_000

    async def reject(self) -> None:
        await self.seats.get("a1")
        raise ValueError("taken")

    async def change_stored_version(self) -> None:
        store = STORES[self.context.identity]
        await store.write(self.context, (await store.open(self.context)).version, Write())


@asynccontextmanager
async def on_redis(url):
    await open_storage(RedisIdentityStorage(url), name := f"theater-{uuid.uuid4().hex[:12]}")
    async with Cluster(name, kinds=[Hall], redis=url, remote=RemoteConfig.bind_to_localhost()) as cluster:
        yield cluster


@pytest.fixture(params=["redis", "postgres"])
def new_cluster(request):
    if request.param == "redis":
        return on_redis(request.getfixturevalue("valkey").url)
    states = PostgresStateStore(request.getfixturevalue("postgres").dsn)
    return Cluster("theater", lookup=SingleNodeIdentityLookup(), kinds=[Hall], extensions=[states])


@pytest.fixture
async def hall(new_cluster):
    async with new_cluster as cluster:
        STORES[identity := uuid.uuid4().hex] = declared_state_store(cluster)
        yield cluster.grain(Hall, identity, timeout=60)
    del STORES[identity]


@pytest.mark.parametrize("write_count", [0, 1])
async def test_values_are_not_read(hall, write_count, monkeypatch):
    with pytest.raises(GrainError, match="taken"):
        await hall.reject()  # activates it
    for _ in range(write_count):
        await hall.draw()
    monkeypatch.setattr(RedisIdentityStorage, "open", None)
    monkeypatch.setattr(PostgresStateStore, "look", None)

    for _ in range(3):
        with pytest.raises(GrainError, match="taken"):
            await hall.reject()


async def test_other_stored_version_is_a_conflict(hall):
    await hall.draw()
    await hall.change_stored_version()

    with pytest.raises(GrainError, match="StateConflictError"):
        await hall.reject()


async def test_subclass_that_redirects_reads_gets_no_conflict(valkey, monkeypatch):
    """Its inherited methods read a record that the grain does not use."""

    async def write(_, shard, key, member, token, version, change):
        versions[key] = version + 1
        return SaveReply(SaveCode.OK, version + 1)

    async def open_record(_, shard, key):
        return StoredValues(versions.get(key, 0), {})

    versions = {}
    monkeypatch.setattr(RedisIdentityStorage, "write", write)
    monkeypatch.setattr(RedisIdentityStorage, "open", open_record)
    async with on_redis(valkey.url) as cluster:
        hall = cluster.grain(Hall, uuid.uuid4().hex, timeout=60)
        await hall.draw()

        with pytest.raises(GrainError, match="taken"):
            await hall.reject()
