"""No write path ignores a field of a write: two writes that differ in one field leave different data.

A new field fails here until it has a value in `OTHER_VALUES`, and every path applies it.
`tests/unit/backends/postgres/test_write_statement.py` does this for PostgreSQL.
"""

import asyncio
import uuid
from contextlib import asynccontextmanager
from dataclasses import dataclass, fields, replace
from types import SimpleNamespace

import pytest

from dbgrains import Cluster, RedisIdentityStorage
from dbgrains.backends.group_commit import can_batch
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.interfaces.state_index import Index, IndexWrite
from dbgrains.interfaces.state_store import KEYS, KeyRange, MapWrite, ReminderWrite, SaveCode, Write
from dbgrains.jobs.queue.store import Place
from dbgrains.model.identity import ClusterIdentity, shard_of
from dbgrains.state.database_store import PagedDatabaseStore
from dbgrains.state.memory import MemoryStateStore
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.integration.support.redis_storage import OPEN
from tests.support.claims import claim

pytestmark = pytest.mark.slow

FUTURE_US = 4_102_444_800 * 10**6  # stores replace a past time with their own clock

OTHER_VALUES = {
    Write: {
        "values": {"a": b"other"},
        "maps": {"m": MapWrite({b"key": None})},
        "reminders": {"job": ReminderWrite(at_us=FUTURE_US)},
        "forgets": True,
        "index": IndexWrite("~1"),
        "id": "other",
        "_keeps_reminders": True,
        "_keeps_keys": True,
    },
    MapWrite: {"entries": {b"key": b"other"}, "drops_before": b"z", "clears": True},
    ReminderWrite: {"due_us": 2, "at_us": FUTURE_US + 1, "plan": "other", "progress": '{"a":1}', "before": 2},
    IndexWrite: {"versions": "~1", "values": {"a": b"other"}},
}

OF_DELETIONS = {"_keeps_reminders", "_keeps_keys"}

NOT_APPLIED = {
    (ReminderWrite, "asked"),  # only the writer reads it
    (Write, "done_calls"),  # only for a `TransactionalStore`, which none of these is
}

each_field = pytest.mark.parametrize(
    ("cls", "name"),
    [(cls, one.name) for cls in OTHER_VALUES for one in fields(cls) if (cls, one.name) not in NOT_APPLIED],
)


def write_with(cls, **changed):
    if cls is MapWrite:
        changed = {"maps": {"m": MapWrite(**changed)}}
    elif cls is ReminderWrite:
        changed = {"reminders": {"job": replace(ReminderWrite(due_us=1, at_us=FUTURE_US, plan="plan"), **changed)}}
    elif cls is IndexWrite:
        changed = {"index": IndexWrite(**changed)}
    return replace(Write({"a": b"new"}, id="same"), **changed)


def writes_of(cls, name):
    """A write without the field, and one with it."""
    common = {"forgets": True} if name in OF_DELETIONS else {}
    return write_with(cls, **common), write_with(cls, **common, **{name: OTHER_VALUES[cls][name]})


@dataclass
class Database:
    """An empty database, with activations of `k/0` and `k/1`."""

    states: object
    reminders: object
    grain: object
    neighbor: object

    async def data_after(self, write, *, is_batched):
        """Everything that is stored for `k/0` after the write."""
        states, grain = self.states, self.grain
        maps = dict.fromkeys(["m", KEYS], MapWrite({b"key": b"old"}))
        reminders = {"earlier": ReminderWrite(due_us=3, at_us=FUTURE_US + 2, plan="plan")}
        first = await states.write(grain, 0, Write({"a": b"old"}, maps, reminders, id="first"))
        assert first.code is SaveCode.OK
        others = [states.write(self.neighbor, 0, Write({"a": b""}))] if is_batched else []
        *_, reply = await asyncio.gather(*others, states.write(grain, 1, write))

        index = Index("k", "a", "1")
        assert await states.complete("k", {"a": "1"}, ["a"]) == ""
        due = await self.reminders.due(shard_of("k/0", self.reminders.queues), Place(), 10)
        return {
            "reply": reply.code,
            "values": await states.look(grain),
            "map": list(await states.scan(grain, "m", KeyRange(), 10)),
            "keys": list(await states.scan(grain, KEYS, KeyRange(), 10)),
            "index": await states.find(index, KeyRange(index.beginning, index.end), 10),
            "reminders": {(one.due_us, one.plan, one.progress) for one in await self.reminders.of_grain("k/0")},
            "scheduled": due.next_us,
        }


def activation(identity, token, system):
    return SimpleNamespace(cluster_identity=ClusterIdentity("k", identity), token=token, fence=None, system=system)


@asynccontextmanager
async def in_process():
    cluster = Cluster("shop")  # not started, so that no queue takes the reminders
    await cluster.reminders.store.start("shop")
    yield Database(MemoryStateStore(), cluster.reminders.store, *(activation(one, 1, cluster.system) for one in "01"))


@asynccontextmanager
async def in_storage(storage):
    name, reminders, system = f"c{uuid.uuid4().hex}", storage.reminder_store(), SimpleNamespace(id="a")
    await storage.start(name, OPEN, operation_timeout_s=10)
    await reminders.start(name)
    try:
        await storage.join(0, "a", "n", "a:1", 0)
        claims = await claim(storage, ("k/0", 1), ("k/1", 2))
        grains = [activation(str(number), one.token, system) for number, one in enumerate(claims)]
        yield Database(PagedDatabaseStore(storage), reminders, *grains)
    finally:
        await reminders.stop()
        await storage.stop()


async def effect_of(cls, name, new_database, *, is_batched=False):
    """The stored data without and with the field."""
    assert name in OTHER_VALUES[cls], "apply the new field in every store, and add a value for it here"
    found = []
    for write in writes_of(cls, name):
        async with new_database() as database:
            found.append(await database.data_after(write, is_batched=is_batched))
    return found


@pytest.fixture(scope="module")
def server():
    with EmbeddedRedis() as server:
        yield server


@each_field
async def test_memory_applies_field(cls, name):
    without, with_field = await effect_of(cls, name, in_process)

    assert with_field != without


@each_field
async def test_simulated_database_agrees_with_memory(cls, name):
    found = await effect_of(cls, name, lambda: in_storage(MemoryIdentityStorage()))

    assert found == await effect_of(cls, name, in_process)


@each_field
@pytest.mark.parametrize("is_batched", [False, True], ids=["lone", "batched"])
async def test_redis_agrees_with_memory(server, cls, name, is_batched):
    batches = []

    class Storage(RedisIdentityStorage):
        def _call(self, script, *args, **kwargs):
            batches.append(script == "write_batch")
            return super()._call(script, *args, **kwargs)

    found = await effect_of(cls, name, lambda: in_storage(Storage(server.url)), is_batched=is_batched)

    assert found == await effect_of(cls, name, in_process)
    assert sum(batches) == (sum(map(can_batch, writes_of(cls, name))) if is_batched else 0)
