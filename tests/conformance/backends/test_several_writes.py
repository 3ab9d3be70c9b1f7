"""`write_several` on every store: it applies all of its parts or none, and each exactly as `write` would."""

import asyncio
import uuid
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import asyncpg
import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    DbIdentityLookup,
    Grain,
    PostgresStateStore,
    RedisIdentityStorage,
    State,
    StorageCorruptError,
    StorageUnavailableError,
    transaction,
)
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.backends.postgres import write_statement
from dbgrains.backends.postgres.reminders import queue_lock, queue_of
from dbgrains.backends.postgres.write_statement import WriteStatement
from dbgrains.backends.redis.identity_keys import ShardKeys
from dbgrains.backends.redis.reminders import ReminderKeys
from dbgrains.interfaces.several_writes import FencedWrite, Rejection
from dbgrains.interfaces.state_index import Index, IndexWrite, identity_in
from dbgrains.interfaces.state_store import KEYS, KeyRange, MapWrite, ReminderWrite, SaveCode, SaveReply, Write
from dbgrains.model.identity import ClusterIdentity, shard_of
from dbgrains.state.database_store import PagedDatabaseStore
from dbgrains.state.memory import MemoryStateStore
from dbgrains.testing.cluster_fixture import open_storage
from tests.integration.support.redis_storage import OPEN
from tests.support.claims import claim
from tests.support.postgres_servers import new_postgres
from tests.support.redis_replica import paused, replicated
from tests.support.redis_servers import ALL_SERVERS, Redis62
from tests.support.waiting import until

GRAINS = 6
POSITIONS = range(3)
FUTURE_US = 4_102_444_800 * 10**6  # stores replace a past time with their own clock
INDEX = Index("k", "a", "1")


def everything(payload, **more):
    """A write of a value, two map entries, a reminder and an index entry."""
    return Write(
        {"a": payload},
        dict.fromkeys(["m", KEYS], MapWrite({payload: payload})),
        {"job": ReminderWrite(due_us=1, at_us=FUTURE_US, plan=payload.decode(), **more)},
        index=IndexWrite("~1", {"a": payload}),
    )


WRITES = {
    "nothing": Write,
    "values": lambda: Write({"a": None, "": b"\x00\xff", "b": b""}),
    "entries": lambda: Write(maps={"m": MapWrite({b"old": None, b"new": b"1"}), "n": MapWrite({b"": b""})}),
    "cleared map": lambda: Write(maps={"m": MapWrite({b"new": b"1"}, clears=True)}),
    "trimmed map": lambda: Write(maps={"m": MapWrite({b"z": b"1"}, drops_before=b"p")}),
    "removed index entry": lambda: Write(index=IndexWrite("~1", {"a": None})),
    "removed reminder": lambda: Write(reminders={"job": ReminderWrite()}),
    "everything": lambda: everything(b"new"),
    "deletion": lambda: Write(forgets=True),
    "deletion with a job": lambda: replace(everything(b"new"), forgets=True),
    "deletion that keeps reminders": lambda: Write(forgets=True, _keeps_reminders=True),
    "deletion that keeps keys": lambda: replace(everything(b"new"), forgets=True, index=None, _keeps_keys=True),
}


class Grains:
    """Activations of `k/0`, `k/1`, ... in one store."""

    def __init__(self, states, reminders, tokens, system=None):
        self.states, self.reminders, system = states, reminders, system or SimpleNamespace(id="a")
        self.activations = [
            SimpleNamespace(cluster_identity=ClusterIdentity("k", str(grain)), token=token, fence=None, system=system)
            for grain, token in enumerate(tokens)
        ]

    async def fill(self):
        """Bring every grain but the last to version 1."""
        for activation in self.activations:
            await self.states.open(activation)
        for grain in range(GRAINS - 1):
            assert (await self.write(grain, everything(b"old"), version=0)).code is SaveCode.OK
        assert await self.states.complete("k", {"a": "1"}, ["a"]) == ""
        return self

    def write(self, grain, write, *, version=1):
        return self.states.write(self.activations[grain], version, write)

    def part(self, grain, write, *, version=1, older=0):
        activation = self.activations[grain]
        return FencedWrite(activation.cluster_identity, "a", activation.token - older, version, write)

    def parts(self, write=lambda: everything(b"new")):
        return [self.part(grain, write()) for grain in POSITIONS]

    def commit(self, parts):
        return self.states.write_several(self.activations[0], parts)

    async def job_version(self, grain):
        [job] = await self.reminders.of_grain(f"k/{grain}")
        return job.version

    async def stored(self, grain):
        activation = self.activations[grain]
        record = await self.states.look(activation)
        entries = await self.states.find(INDEX, KeyRange(INDEX.beginning, INDEX.end), 100)
        return {
            "record": (record.version, dict(record.values), record.index_versions),
            "maps": [list(await self.states.scan(activation, name, KeyRange(), 1000)) for name in ("m", "n", KEYS)],
            "index": [entry.removesuffix(b"%d" % grain) for entry in entries if identity_in(entry) == str(grain)],
            "reminders": {(one.name, one.due_us, one.plan) for one in await self.reminders.of_grain(f"k/{grain}")},
        }

    async def all_stored(self):
        return [await self.stored(grain) for grain in range(GRAINS)]

    async def values(self):
        return [(await self.states.look(self.activations[grain])).values.get("a") for grain in POSITIONS]


def new_name():
    return f"c{uuid.uuid4().hex[:12]}"


@asynccontextmanager
async def grains_in(storage, *, timeout_s=10):
    name, reminders, tokens = new_name(), storage.reminder_store(), []
    await storage.start(name, OPEN, operation_timeout_s=timeout_s)
    await reminders.start(name)
    try:
        for shard in range(storage.shards):
            await storage.join(shard, "a", "n", "a:1", 0)
        for grain in range(GRAINS):
            [claimed] = await claim(storage, (f"k/{grain}", grain + 1), shard=shard_of(f"k/{grain}", storage.shards))
            tokens.append(claimed.token)
        grains = Grains(PagedDatabaseStore(storage), reminders, tokens)
        grains.cluster, grains.shards = name, storage.shards
        yield await grains.fill()
    finally:
        await reminders.stop()
        await storage.stop()


class Suite:
    can_lose_replies = True

    @pytest.mark.parametrize("name", WRITES)
    async def test_part_stores_same_data_as_single_write(self, grains, name):
        """Grains 0 and 2 get the write as the first and the last part, and grain 3 on its own."""
        write = WRITES[name]
        await grains.write(3, write())
        await grains.write(4, everything(b"new"))
        parts = [grains.part(0, write()), grains.part(1, everything(b"new")), grains.part(2, write())]

        assert await grains.commit(parts) is None

        first, middle, last, alone, middle_alone, _ = await grains.all_stored()
        assert first == last == alone
        assert middle == middle_alone

    @pytest.mark.slow
    async def test_part_may_have_thousands_of_entries(self, grains):
        """Lua cannot unpack more than 8,000 arguments."""
        large = Write(maps={"n": MapWrite({b"%d" % key: b"1" for key in range(4500)})})

        assert await grains.commit([grains.part(0, Write()), grains.part(1, large)]) is None

        assert await grains.states.count(grains.activations[1], "n", KeyRange()) == 4500

    @pytest.mark.parametrize("position", POSITIONS)
    @pytest.mark.parametrize("name", ["values", "everything", "deletion", "cleared map"])
    async def test_wrong_token_or_version_rejects_all(self, grains, name, position):
        before, rejections = await grains.all_stored(), []

        for wrong in ({"older": 1}, {"version": 0}, {"version": 2}):
            parts = grains.parts(WRITES[name])
            parts[position] = grains.part(position, WRITES[name](), **wrong)
            rejections.append(await grains.commit(parts))

        fenced, *conflicts = rejections
        assert (fenced.position, fenced.reply.code) == (position, SaveCode.FENCED)
        assert conflicts == [Rejection(position, SaveReply(SaveCode.CONFLICT, 1))] * 2
        assert await grains.all_stored() == before

    @pytest.mark.parametrize("position", POSITIONS)
    @pytest.mark.parametrize("forgets", [False, True])
    async def test_outdated_reminder_rejects_all(self, grains, position, forgets):
        before, version, parts = await grains.all_stored(), await grains.job_version(position), grains.parts()

        parts[position] = grains.part(position, replace(everything(b"new", before=version + 1), forgets=forgets))
        assert await grains.commit(parts) == Rejection(position, SaveReply(SaveCode.OUTDATED, 1))
        assert await grains.all_stored() == before

        parts[position] = grains.part(position, everything(b"new", before=version))
        assert await grains.commit(parts) is None
        assert await grains.values() == [b"new"] * 3

    @pytest.mark.parametrize("writers", range(3))
    @pytest.mark.parametrize("name", ["everything", "cleared map"])
    async def test_grain_that_was_only_read_is_checked_but_not_written(self, grains, name, writers):
        before = await grains.all_stored()
        parts = [grains.part(grain, WRITES[name]() if grain < writers else None) for grain in range(4)]

        for position in range(writers, 4):
            for wrong, code in [({"older": 1}, SaveCode.FENCED), ({"version": 0}, SaveCode.CONFLICT)]:
                stale = grains.part(position, None, **wrong)
                rejection = await grains.commit([*parts[:position], stale, *parts[position + 1 :]])
                assert (rejection.position, rejection.reply.code) == (position, code)
        assert await grains.all_stored() == before

        assert await grains.commit(parts) is None
        changed = [old != new for old, new in zip(before, await grains.all_stored(), strict=True)]
        assert changed == [grain < writers for grain in range(GRAINS)]

    async def test_grain_without_record_takes_part(self, grains):
        def parts(version, write):
            return [grains.part(0, Write(), version=version), grains.part(GRAINS - 1, write, version=0)]

        assert await grains.commit(parts(1, None)) is None
        assert await grains.commit(parts(2, everything(b"old"))) is None

        assert await grains.stored(GRAINS - 1) == await grains.stored(1)
        for write in (None, Write()):
            assert await grains.commit(parts(3, write)) == Rejection(1, SaveReply(SaveCode.CONFLICT, 1))

    @pytest.mark.parametrize("name", ["everything", "cleared map", "deletion", "deletion that keeps keys"])
    async def test_retry_is_recognized_after_others_have_moved_on(self, grains, name):
        if WRITES[name]().forgets and not self.can_lose_replies:
            pytest.skip("a deletion leaves nothing by which to recognize it")
        parts = [grains.part(0, WRITES[name]()), grains.part(1, everything(b"new")), grains.part(2, None)]
        assert await grains.commit(parts) is None
        assert (await grains.write(1, everything(b"later"), version=2)).code is SaveCode.OK
        assert (await grains.write(2, everything(b"later"))).code is SaveCode.OK
        before = await grains.all_stored()

        assert await grains.commit(parts) is None

        assert await grains.all_stored() == before

    async def test_equal_commit_with_other_ids_is_no_retry(self, grains):
        await grains.commit(grains.parts())

        assert await grains.commit(grains.parts()) == Rejection(0, SaveReply(SaveCode.CONFLICT, 2))

    async def test_each_grain_can_tell_that_its_part_was_applied(self, grains):
        parts = grains.parts()

        await grains.commit(parts)

        for activation, part in zip(grains.activations, parts, strict=False):
            assert (await grains.states.open(activation)).write_id == part.write.id

    @pytest.mark.parametrize("write", [None, Write()], ids=["read", "written"])
    async def test_deleted_grain_is_fenced(self, grains, write):
        await grains.commit([grains.part(0, Write()), grains.part(1, Write(forgets=True))])

        rejection = await grains.commit([grains.part(0, Write(), version=2), grains.part(1, write, version=0)])

        assert (rejection.position, rejection.reply.code) == (1, SaveCode.FENCED)

    @pytest.mark.parametrize("position", POSITIONS)
    async def test_either_commit_or_barrier_wins(self, grains, position):
        parts = grains.parts()

        rejection, barrier = await asyncio.gather(grains.commit(parts), grains.write(position, Write()))

        assert (rejection is None) != (barrier.code is SaveCode.OK)
        assert await grains.values() == [b"old" if rejection else b"new"] * 3

    @pytest.mark.parametrize("stale", range(4))
    @pytest.mark.parametrize("second", [Write({"a": b"new"}), everything(b"new"), None], ids=["value", "job", "read"])
    async def test_rejected_commit_does_not_affect_concurrent_ones(self, grains, second, stale):
        before, writes = await grains.all_stored(), [Write({"a": b"new"}), second] * 2
        parts = [grains.part(grain, write, older=int(grain == stale)) for grain, write in enumerate(writes)]

        *rejections, alone = await asyncio.gather(
            grains.commit(parts[:2]), grains.commit(parts[2:]), grains.write(4, Write({"a": b"new"}))
        )

        rejected = rejections.pop(stale // 2)
        assert (rejected.position, rejected.reply.code) == (stale % 2, SaveCode.FENCED)
        assert (rejections, alone.code) == ([None], SaveCode.OK)
        changed = [old != new for old, new in zip(before, await grains.all_stored(), strict=True)]
        applied = [True, second is not None]
        assert changed[:5] == ([False, False, *applied, True] if stale < 2 else [*applied, False, False, True])

    async def test_one_of_two_overlapping_commits_wins(self, grains):
        first, second = ([grains.part(grain, Write({"a": b"%d" % own})) for grain in (own, 1)] for own in (0, 2))

        rejections = await asyncio.gather(grains.commit(first), grains.commit(second))

        lost = Rejection(1, SaveReply(SaveCode.CONFLICT, 2))
        assert (rejections, await grains.values()) in [
            ([None, lost], [b"0", b"0", b"old"]),
            ([lost, None], [b"old", b"2", b"2"]),
        ]

    async def test_commit_and_its_concurrent_retry_are_applied_once(self, grains):
        parts = grains.parts()

        assert await asyncio.gather(grains.commit(parts), grains.commit(parts)) == [None, None]

        assert [one["record"][0] for one in await grains.all_stored()] == [2, 2, 2, 1, 1, 0]


class BatchSuite(Suite):
    """For a store that batches. Its fixture `requests` records the requests that may write."""

    async def test_commits_share_request_with_ordinary_writes(self, grains, requests):
        read = grains.part(5, None, version=0)
        first, second = ([grains.part(grain, everything(b"new")) for grain in pair] for pair in [(0, 1), (2, 3)])

        *rejections, alone = await asyncio.gather(
            grains.commit([*first, read]), grains.commit([*second, read]), grains.write(4, everything(b"new"))
        )

        assert (rejections, alone.code, len(requests)) == ([None, None], SaveCode.OK, 1)
        *written, unwritten = await grains.all_stored()
        assert written == [written[4]] * 5
        assert unwritten["record"][0] == 0

    @pytest.mark.usefixtures("requests")
    async def test_batch_has_no_write_skew(self, grains):
        """Each commit has read the grain that the other writes."""
        commits = ([grains.part(own, Write({"a": b"new"})), grains.part(1 - own, None)] for own in range(2))

        rejections = await asyncio.gather(*map(grains.commit, commits))

        assert rejections == [None, Rejection(1, SaveReply(SaveCode.CONFLICT, 2))]
        assert await grains.values() == [b"new", b"old", b"old"]

    async def test_lost_reply_leaves_each_commit_in_doubt_until_its_retry(self, grains, requests):
        parts = [grains.part(grain, everything(b"new"), older=int(grain == 3)) for grain in range(4)]
        requests.loses_reply = True

        errors = await asyncio.gather(grains.commit(parts[:2]), grains.commit(parts[2:]), return_exceptions=True)
        applied, rejected = await asyncio.gather(grains.commit(parts[:2]), grains.commit(parts[2:]))

        assert [(type(error), error.was_sent) for error in errors] == [(StorageUnavailableError, True)] * 2
        assert (applied, rejected.position) == (None, 1)
        assert [one["record"][0] for one in await grains.all_stored()] == [2, 2, 1, 1, 1, 0]


class Requests(list):
    """Records the replies of a function that sends requests."""

    loses_reply = False

    def recording(self, send, lost):
        async def send_and_record(*arguments, **options):
            self.append(await send(*arguments, **options))
            if self.loses_reply:
                self.loses_reply = False
                raise lost
            return self[-1]

        return send_and_record


class TestMemory(Suite):
    can_lose_replies = False

    @pytest.fixture
    async def grains(self):
        cluster = Cluster("shop")  # not started, so that no queue takes the reminders
        await cluster.reminders.store.start("shop")
        return await Grains(MemoryStateStore(), cluster.reminders.store, [5] * GRAINS, cluster.system).fill()


class TestMemoryDatabase(Suite):
    @pytest.fixture
    async def grains(self):
        async with grains_in(MemoryIdentityStorage(shards=4)) as grains:
            yield grains


@pytest.mark.slow
class TestRedis(BatchSuite):
    @pytest.fixture(scope="class", params=ALL_SERVERS)
    @classmethod
    def server(cls, request):
        with request.param() as server:
            yield server

    @pytest.fixture
    async def grains(self, server, request):
        """Each shard has its own batches."""
        shards = 1 if "requests" in request.fixturenames else 4
        async with grains_in(RedisIdentityStorage(server.url, shards=shards)) as grains:
            yield grains

    @pytest.fixture
    def requests(self, grains, monkeypatch):
        requests, lost = Requests(), StorageUnavailableError("no reply")
        monkeypatch.setattr(RedisIdentityStorage, "_call", requests.recording(RedisIdentityStorage._call, lost))
        return requests

    @pytest.mark.usefixtures("requests")
    async def test_corrupt_commit_fails_alone(self, server, grains):
        server.reply_to("SET", ShardKeys(grains.cluster, 0).map("n", "k/1")[0], "a string")
        corrupt = [grains.part(0, Write({"a": b"new"})), grains.part(1, WRITES["entries"]())]
        sound = [grains.part(grain, Write({"a": b"new"})) for grain in (2, 3)]

        error, rejection = await asyncio.gather(grains.commit(corrupt), grains.commit(sound), return_exceptions=True)

        assert (type(error), rejection) == (StorageCorruptError, None)
        assert await grains.values() == [b"old", b"old", b"new"]

    @pytest.mark.usefixtures("requests")
    async def test_commit_that_server_stops_halfway_is_no_success(self, server, grains):
        stopped = [grains.part(0, Write({"a": b"new"})), grains.part(1, WRITES["entries"]())]
        server.reply_to("ACL", "SETUSER", "default", "-zrem")
        try:
            error, alone = await asyncio.gather(
                grains.commit(stopped), grains.write(2, Write({"a": b"new"})), return_exceptions=True
            )
        finally:
            server.reply_to("ACL", "SETUSER", "default", "+zrem")

        assert (type(error), alone.code) == (StorageCorruptError, SaveCode.OK)
        assert "in the middle of a commit" in str(error)

    @pytest.mark.parametrize("first", ["everything", "removed reminder", "cleared map"])
    async def test_full_server_writes_nothing(self, server, grains, first):
        before = await grains.all_stored()
        server.reply_to("CONFIG", "SET", "maxmemory", "1")
        try:
            with pytest.raises(StorageUnavailableError, match="OOM"):
                await grains.commit([grains.part(0, WRITES[first]()), grains.part(1, everything(b"new"))])
            assert await grains.commit(grains.parts(lambda: None)) is None
        finally:
            server.reply_to("CONFIG", "SET", "maxmemory", "0")

        assert await grains.all_stored() == before

    async def test_server_without_enough_replicas_writes_nothing(self, server, grains):
        if isinstance(server, Redis62):
            pytest.skip("Redis 6.2 ignores min-replicas-to-write in scripts")
        server.reply_to("CONFIG", "SET", "min-replicas-to-write", "1")
        try:
            with pytest.raises(StorageUnavailableError, match="NOREPLICAS"):
                await grains.commit(grains.parts())
        finally:
            server.reply_to("CONFIG", "SET", "min-replicas-to-write", "0")

        assert await grains.values() == [b"old"] * 3

    @pytest.mark.parametrize("name", ["everything", "deletion with a job"])
    async def test_key_of_wrong_type_writes_nothing(self, server, grains, name):
        shard = ShardKeys(grains.cluster, shard_of("k/1", grains.shards))
        reminders = ReminderKeys(grains.cluster, grains.reminders.queues).of("k/1")
        before = await grains.all_stored()

        for key in (
            shard.record("k/1").decode(),
            shard.state("k/1"),
            *shard.map("m", "k/1"),
            shard.entries,
            *reminders,
        ):
            if exists := server.reply_to("EXISTS", key):
                server.reply_to("RENAME", key, "original")
            server.reply_to("SET", key, "a string")
            with pytest.raises(StorageCorruptError):
                await grains.commit([grains.part(0, Write({"a": b"new"})), grains.part(1, WRITES[name]())])
            server.reply_to(*(("RENAME", "original", key) if exists else ("DEL", key)))

            assert await grains.all_stored() == before, key

    @pytest.mark.parametrize("name", ["everything", "removed reminder", "deletion", "deletion with a job"])
    async def test_corrupt_reminder_splits_no_commit(self, server, grains, name):
        of_grain, *_ = ReminderKeys(grains.cluster, grains.reminders.queues).of("k/1")
        server.reply_to("HSET", of_grain, "job", "not an entry")

        parts = [grains.part(0, Write({"a": b"new"})), grains.part(1, WRITES[name]())]
        await asyncio.gather(grains.commit(parts), return_exceptions=True)

        versions = [(await grains.states.look(grains.activations[grain])).version for grain in range(2)]
        assert versions.count(1) != 1


@pytest.mark.thorough
class TestRedisClusterWithOneShard(Suite):
    @pytest.fixture
    async def grains(self, cluster_servers):
        async with grains_in(RedisIdentityStorage(cluster_servers.url, shards=1)) as grains:
            yield grains


@pytest.mark.thorough
async def test_replicated_commit_and_its_retry_need_replica():
    async with (
        replicated() as (primary, replica),
        grains_in(RedisIdentityStorage(primary.url, durability="replicated"), timeout_s=2) as grains,
    ):
        parts = grains.parts()

        with paused(replica):
            for _ in range(2):
                with pytest.raises(StorageUnavailableError, match="no replica has confirmed") as caught:
                    await grains.commit(parts)
                assert caught.value.was_sent
            assert await grains.commit([grains.part(3, None), grains.part(4, None)]) is None

        assert await grains.commit(parts) is None
        keys = ShardKeys(grains.cluster, 0)
        assert [replica.reply_to("HGET", keys.state(f"k/{grain}"), "=a") for grain in POSITIONS] == ["new"] * 3


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def add(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value


class Payer(Account):
    @transaction(across=True)
    async def pay(self, to: Account, amount: int) -> tuple[int, int]:
        return await self.add(-amount), await to.add(amount)


@pytest.mark.thorough
class TestMemberOnRedisCluster:
    @pytest.fixture
    def member(self, cluster_servers):
        async def with_open_storage(*kinds, shards):
            name, storage = new_name(), RedisIdentityStorage(cluster_servers.url, shards=shards)
            await open_storage(RedisIdentityStorage(cluster_servers.url, shards=shards), name)
            return Cluster(name, kinds=kinds, lookup=DbIdentityLookup(storage))

        return with_open_storage

    async def test_several_shards_are_refused_at_start(self, member):
        with pytest.raises(ConfigError, match=r"Payer\.pay: across=True .* only one of its 4 shards"):
            async with await member(Account, Payer, shards=4):
                pass

    async def test_several_shards_serve_other_kinds(self, member):
        async with await member(Account, shards=4) as cluster:
            assert await cluster.grain(Account, "a").add(1) == 1

    async def test_one_shard_commits(self, member):
        async with await member(Account, Payer, shards=1) as cluster:
            assert await cluster.grain(Payer, "a").pay(cluster.grain(Account, "b"), 3) == (-3, 3)


@pytest.mark.slow
class TestPostgres(BatchSuite):
    """With another default isolation, every commit takes a database transaction instead of one statement."""

    @pytest.fixture(scope="class", params=["read committed", "serializable"])
    @classmethod
    def server(cls, request):
        with new_postgres([f"default_transaction_isolation='{request.param}'"]) as server:
            yield server

    @pytest.fixture
    async def grains(self, server):
        store, name = PostgresStateStore(server.dsn, connections=3, timeout_s=20), new_name()
        store.attach(SimpleNamespace(name=name))
        reminders = store.reminder_store()
        await reminders.start(name)
        yield await Grains(store, reminders, [5] * GRAINS).fill()
        await reminders.stop()
        await store.detach()

    @pytest.fixture
    def requests(self, grains, monkeypatch):
        if not grains.states.pool.reads_committed:
            pytest.skip("batches need READ COMMITTED")
        requests = Requests()
        monkeypatch.setattr(WriteStatement, "run", requests.recording(WriteStatement.run, ConnectionResetError()))
        return requests

    @pytest.fixture
    async def rival(self, server):
        connection = await asyncpg.connect(
            server.dsn, server_settings={"default_transaction_isolation": "read committed"}
        )
        yield connection
        await connection.close()

    async def commit_behind(self, rival, grains, parts, statement, *arguments):
        """Commit while the rival's open transaction has run `statement`, and then let that finish first."""
        async with rival.transaction():
            await rival.execute(statement, *arguments)
            committing = asyncio.create_task(grains.commit(parts))
            await until(lambda: rival.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))
            assert await grains.values() == [b"old"] * 3
        return await committing

    @pytest.mark.parametrize("position", POSITIONS)
    @pytest.mark.parametrize(
        ("change", "reply"),
        [
            ("version = version", None),
            ("version = version + 1", SaveReply(SaveCode.CONFLICT, 2)),
            ("token = token + 1", SaveReply(SaveCode.FENCED)),
        ],
    )
    async def test_locked_row_delays_all(self, grains, rival, position, change, reply):
        update = f"UPDATE dbgrains_grains SET {change} WHERE cluster = $1 AND grain = 'k/{position}'"

        rejection = await self.commit_behind(rival, grains, grains.parts(), update, grains.states.cluster)

        assert rejection == (reply and Rejection(position, reply))
        assert await grains.values() == [b"old" if reply else b"new"] * 3

    async def test_locked_row_delays_no_other_commit(self, grains, rival):
        parts = [grains.part(grain, Write({"a": b"new"})) for grain in range(4)]

        async with rival.transaction():
            await rival.execute("SELECT FROM dbgrains_grains WHERE grain = 'k/1' FOR UPDATE")
            blocked, free = (asyncio.create_task(grains.commit(own)) for own in (parts[:2], parts[2:]))
            assert await free is None
            assert await grains.values() == [b"old", b"old", b"new"]

        assert await blocked is None
        assert await grains.values() == [b"new"] * 3

    async def test_locked_reminder_queue_delays_all(self, grains, rival):
        lock = queue_lock(grains.states.cluster, queue_of("k/2"))

        rejection = await self.commit_behind(
            rival, grains, grains.parts(), "SELECT pg_advisory_xact_lock($1, $2)", *lock
        )

        assert rejection is None
        assert await grains.values() == [b"new"] * 3

    @pytest.mark.usefixtures("requests")
    async def test_first_save_that_loses_during_statement_splits_no_commit(self, grains, rival, monkeypatch):
        """The statement's snapshot has no row, so the write passes the fence. Only its insertion finds the rival's."""
        monkeypatch.setattr(write_statement, "_SHORT_LOCK_TIMEOUT", "")
        cluster, last = grains.states.cluster, f"k/{GRAINS - 1}"
        await rival.execute("DELETE FROM dbgrains_grains WHERE cluster = $1 AND grain = $2", cluster, last)
        parts = [grains.part(0, Write({"a": b"new"})), grains.part(GRAINS - 1, Write({"a": b"new"}), version=0)]

        async with rival.transaction():
            await rival.execute(
                "INSERT INTO dbgrains_grains (cluster, grain, token, version) VALUES ($1, $2, 6, 1)", cluster, last
            )
            both = asyncio.gather(grains.commit(parts), grains.write(1, Write({"a": b"new"})))
            await until(lambda: rival.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))
        rejection, alone = await both

        assert (rejection, alone.code) == (Rejection(1, SaveReply(SaveCode.FENCED)), SaveCode.OK)
        assert await grains.values() == [b"old", b"new", b"old"]

    async def test_rival_first_save_rejects_all(self, grains, rival):
        cluster, last = grains.states.cluster, f"k/{GRAINS - 1}"
        await rival.execute("DELETE FROM dbgrains_grains WHERE cluster = $1 AND grain = $2", cluster, last)
        parts = [grains.part(0, Write({"a": b"new"})), grains.part(GRAINS - 1, Write({"a": b"new"}), version=0)]
        insert = "INSERT INTO dbgrains_grains (cluster, grain, token, version) VALUES ($1, $2, 6, 1)"

        rejection = await self.commit_behind(rival, grains, parts, insert, cluster, last)

        assert rejection == Rejection(1, SaveReply(SaveCode.FENCED))
        assert await grains.values() == [b"old"] * 3
