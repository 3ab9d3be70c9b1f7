"""A value that a grain loads and saves itself, on a storage in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from dbgrains.actor.fence import Fence
from dbgrains.actor.messages import Started
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler.load import Load
from dbgrains.api.cluster import Cluster
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.compat.redis_grain_state import RedisGrainState
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.errors import (
    ActivationFailedError,
    ConfigError,
    StateConflictError,
    StateFencedError,
    StateLostError,
    StorageCorruptError,
    StorageUnavailableError,
)
from dbgrains.interfaces.state_store import Write
from dbgrains.lookups.consistent_hash import ConsistentHashIdentityLookup
from dbgrains.lookups.db.storage import Claimed, LeaseTerms, SaveReply
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.model.identity import ClusterIdentity, key_form
from dbgrains.state.store_selection import Durability
from tests.support.claims import claim

IDENTITY = ClusterIdentity("counter", "a/b")
KEY = key_form("counter", "a/b")


@dataclass
class Context:
    """As much of a grain's context as its state needs."""

    storage: Any
    token: int
    member: str = "m1"
    fence: Fence | None = None
    cluster_identity: ClusterIdentity = IDENTITY
    system: Any = field(init=False)

    def __post_init__(self) -> None:
        self.system = self._system = SimpleNamespace(
            _load=Load(), id=self.member, cluster=SimpleNamespace(lookup=SimpleNamespace(storage=self.storage))
        )

    def run_next(self, callback: Any) -> None:
        """Run no further turn: a test looks at what the present one sees."""


class Point(msgspec.Struct):
    x: int
    y: int


@pytest.fixture
def database() -> MemoryDatabase:
    return MemoryDatabase()


async def activation(
    database: MemoryDatabase, member: str = "m1", *, storage: MemoryIdentityStorage | None = None
) -> Context:
    """Return the context that an activation has after its member has claimed the identity."""
    storage = storage or MemoryIdentityStorage(database)
    await storage.start("shop", LeaseTerms(3600, 3600, 0), operation_timeout_s=0.2)
    await storage.join(0, member, "n", "h:1", 0)
    [reply] = await claim(storage, (KEY, 1), member=member)
    assert isinstance(reply, Claimed), reply
    return Context(storage, reply.token, member)


async def test_unsaved_cell_has_default(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), int, default=0)

    assert await state.load() == 0
    assert (state.value, state.version) == (0, 0)


@pytest.mark.parametrize(
    ("kind", "value"), [(int, 41), (bytes, b"\x00\xff"), (Point, Point(1, 2)), (list[str], ["a"]), (str, "")]
)
async def test_next_activation_loads_saved_value(database: MemoryDatabase, kind: type[Any], value: Any):
    first = await activation(database)
    await RedisGrainState(first, kind).save(value)
    await first.storage.release(0, "m1", [(KEY, first.token)])
    state = RedisGrainState(await activation(database, "m2"), kind)

    assert await state.load() == value
    assert state.version == 1


async def test_save_increments_version(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), int, default=0)

    for n in range(1, 4):
        await state.save(n)
        assert (state.value, state.version) == (n, n)
    state.value = 10
    await state.save()

    assert await state.load() == 10
    assert state.version == 4


async def test_mutation_during_save_survives(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), int, default=0)
    state.value += 1
    saving = asyncio.create_task(state.save())
    await asyncio.sleep(0)

    state.value += 1
    await saving

    assert state.value == 2


async def test_clear_restores_default(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), int, default=7)
    await state.save(1)

    await state.clear()

    assert (state.value, state.version) == (7, 2)
    assert await state.load() == 7


async def test_mutable_default_is_not_shared(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), list[int], default=[])
    state.value.append(1)
    await state.save()

    await state.clear()
    cleared = state.value
    cleared.append(2)

    assert await state.load() == []


async def test_fenced_activation_cannot_write(database: MemoryDatabase):
    old = await activation(database)
    late = RedisGrainState(old, int)
    await old.storage.retire(0, "m1", "n")
    new = RedisGrainState(await activation(database, "m2"), int)
    await new.save(1)

    with pytest.raises(StateFencedError, match="'m2' owns it"):
        await late.save(2)

    assert await new.load() == 1


async def test_version_mismatch_is_conflict(database: MemoryDatabase):
    context = await activation(database)
    one, two = RedisGrainState(context, int), RedisGrainState(context, int)
    await one.save(1)

    with pytest.raises(StateConflictError, match=r"version 1 is stored.*expects 0"):
        await two.save(2)

    await two.load()
    await two.save(2)
    assert two.version == 2


async def test_closed_fence_blocks_writes(database: MemoryDatabase):
    context = await activation(database)
    now = 100.0
    context.fence = Fence(lambda: now, valid_until=99.0)
    state = RedisGrainState(context, int)

    with pytest.raises(StateFencedError, match="no valid lease"):
        await state.save(1)
    context.fence.extend(101.0)
    await state.save(1)

    assert state.version == 1


@pytest.mark.parametrize("applied", [True, False])
async def test_next_save_resolves_lost_reply(database: MemoryDatabase, applied: bool):
    state = RedisGrainState(await activation(database), int, default=0)

    async def lose(verb: str) -> None:
        if verb == "write":
            raise StorageUnavailableError("lost")

    setattr(database, "on_reply" if applied else "on_request", lose)
    with pytest.raises(StorageUnavailableError):
        await state.save(1)
    database.on_reply = database.on_request = None

    await state.save(2)

    assert await state.load() == 2


async def test_next_save_resolves_cancelled_save(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), int, default=0)
    written = asyncio.Event()

    async def hold(verb: str) -> None:
        if verb == "write":
            written.set()
            await asyncio.Event().wait()

    database.on_reply = hold
    save = asyncio.create_task(state.save(1))
    await written.wait()
    save.cancel()
    with pytest.raises(asyncio.CancelledError):
        await save
    database.on_reply = None

    await state.save(2)

    assert await state.load() == 2


class LateWrites(MemoryIdentityStorage):
    """A storage whose writes can be held up on their way: they get no answer, and arrive when they are let through."""

    def __init__(self, database: MemoryDatabase) -> None:
        super().__init__(database)
        self.holds_up = False
        self.held: list[tuple[int, str, str, int, int, Write]] = []
        self.arriving: list[int] = []
        """Which of them arrive just before the next write that isn't held up."""

    async def write(self, shard: int, key: str, member: str, token: int, version: int, write: Write) -> SaveReply:
        if self.holds_up:
            self.held.append((shard, key, member, token, version, write))
            raise StorageUnavailableError("no answer")
        arriving, self.arriving = self.arriving, []
        for n in arriving:
            await super().write(*self.held[n])
        return await super().write(shard, key, member, token, version, write)

    async def write_replicated(
        self, shard: int, key: str, member: str, token: int, version: int, write: Write
    ) -> SaveReply:
        return await self.write(shard, key, member, token, version, write)

    async def hold_up(self, *writes: Awaitable[None]) -> None:
        """Have these writes fail for want of an answer."""
        self.holds_up = True
        for write in writes:
            with pytest.raises(StorageUnavailableError):
                await write
        self.holds_up = False


@pytest.fixture
async def late(database: MemoryDatabase) -> Context:
    return await activation(database, storage=LateWrites(database))


@pytest.mark.parametrize("durability", ["primary", "replicated"])
@pytest.mark.parametrize("arriving", [[], [0], [1], [0, 1, 2], [2, 1, 0]])
async def test_save_succeeds_after_late_saves(late: Context, durability: Durability, arriving: list[int]):
    state = RedisGrainState(late, int, default=0, durability=durability)
    await state.save(1)
    await late.storage.hold_up(state.save(2), state.clear(), state.save(3))
    late.storage.arriving = arriving

    await state.save(4)
    await state.save(5)

    assert await state.load() == 5


async def test_clear_succeeds_after_late_save(late: Context):
    state = RedisGrainState(late, int, default=0)
    await late.storage.hold_up(state.save(1))
    late.storage.arriving = [0]

    await state.clear()

    assert await state.load() == 0


async def test_stale_save_changes_nothing(late: Context):
    state = RedisGrainState(late, int, default=0)
    await late.storage.hold_up(state.save(1), state.save(2))
    await state.save(3)
    late.storage.arriving = [0, 1]

    await state.save(4)

    assert await state.load() == 4


async def test_late_save_may_follow_reload(late: Context):
    state = RedisGrainState(late, int, default=0)
    await late.storage.hold_up(state.save(1))
    assert await state.load() == 0
    late.storage.arriving = [0]

    await state.save(2)

    assert await state.load() == 2


async def test_conflict_is_detected_after_lost_reply(late: Context):
    state, other = RedisGrainState(late, int, default=0), RedisGrainState(late, int, default=0)
    await late.storage.hold_up(state.save(1))
    await other.save(7)

    with pytest.raises(StateConflictError):
        await state.save(2)

    assert await state.load() == 7


async def test_concurrent_saves_are_serialized(database: MemoryDatabase):
    state = RedisGrainState(await activation(database), int, default=0)

    await asyncio.gather(*(state.save(n) for n in range(20)))

    assert state.version == 20
    assert await state.load() == 19


async def test_unloadable_value_is_not_saved(database: MemoryDatabase):
    context = await activation(database)

    with pytest.raises(TypeError, match=r"^RedisGrainState of counter/a/b must be int, got str"):
        await RedisGrainState(context, int).save("one")
    with pytest.raises(TypeError, match="must be bytes, got str"):
        await RedisGrainState(context, bytes).save("one")

    assert (await context.storage.open(0, KEY)).version == 0


async def test_corrupt_bytes_name_expected_type(database: MemoryDatabase):
    context = await activation(database)
    await RedisGrainState(context, bytes).save(b"\xc1 not msgpack")

    with pytest.raises(StorageCorruptError, match="are not a valid int"):
        await RedisGrainState(context, int).load()


async def test_missing_storage_is_reported(database: MemoryDatabase):
    context = await activation(database)
    context.system.cluster.lookup = context.system.cluster.provider = object()

    with pytest.raises(ConfigError, match="has no storage"):
        RedisGrainState(context, int)
    RedisGrainState(context, int, storage=context.storage)


@pytest.mark.parametrize("make", [PartitionIdentityLookup, ConsistentHashIdentityLookup, SingleNodeIdentityLookup])
async def test_lookup_without_records_is_rejected(make: Any, database: MemoryDatabase):
    context = await activation(database)
    storage = context.storage

    class Account:
        async def receive(self, context: Any) -> None:
            if isinstance(context.message, Started):
                self.state = RedisGrainState(context, int, default=0, storage=storage)

    async with Cluster(
        name="x", lookup=make(), kinds=[ClusterKind("account", Props.from_producer(Account))]
    ) as cluster:
        with pytest.raises(ActivationFailedError, match=f"{make.__name__} has none. Store context.token with"):
            await cluster.request("1", "account", 5, timeout=10.0)


async def test_lost_acknowledged_write_is_reported(database: MemoryDatabase):
    context = await activation(database)
    state = RedisGrainState(context, int)
    await state.save(1)
    await state.save(2)
    database.flush()
    await context.storage.join(0, "m1", "n", "h:1", 0)
    [reply] = await claim(context.storage, (KEY, 2), member="m1")
    assert isinstance(reply, Claimed)
    context.token = reply.token

    with pytest.raises(StateLostError, match="version 0 is stored, but 2 was acknowledged") as raised:
        await state.save(3)

    assert (raised.value.found, raised.value.known) == (0, 2)
    assert state.value == 2
    await state.load()
    await state.save(3)
    assert state.version == 1


async def test_replicated_writes_need_replicas(database: MemoryDatabase):
    context = await activation(database)

    with pytest.raises(ConfigError, match="has no replicas; expected 'primary'"):
        RedisGrainState(context, int, durability="replicated")
    with pytest.raises(ConfigError, match="durability: got 'everywhere'"):
        RedisGrainState(context, int, durability="everywhere")  # type: ignore[arg-type]
