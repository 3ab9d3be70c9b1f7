"""Access to stored grains from outside the cluster, for export and import.

`RedisExportBackend` uses the database of a `DbIdentityLookup`, and `PostgresExportBackend` uses a `PostgresStateStore`.
An export only reads. An import claims each grain as a member would, so it never overwrites an active grain.
"""

import asyncio
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final, Protocol

from dbgrains.backends.postgres.reminders import PostgresReminderStore
from dbgrains.backends.postgres.schema import has_tables
from dbgrains.backends.postgres.small_grains import SmallGrain, read_small_grains
from dbgrains.backends.postgres.state import PostgresStateStore
from dbgrains.backends.postgres.tables import REMINDER_TABLES, STATE_TABLES, TOPIC_TABLES
from dbgrains.backends.postgres.topics import PostgresTopics
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backends.topic_database import TopicDatabase
from dbgrains.concurrency.tasks import cancel_and_wait, new_task
from dbgrains.config import LeaseConfig
from dbgrains.errors import ConfigError, DbgrainsError, StorageUnavailableError
from dbgrains.interfaces.schema_store import SchemaStore, schema_store_of
from dbgrains.interfaces.state_store import SaveCode, SaveReply, Write
from dbgrains.jobs.queue.store import ListedReminders
from dbgrains.lookups.db.storage import Claimed, Held, LeaseCode, LeaseReply, LeaseTerms, Quarantined
from dbgrains.model.identity import encoded, from_key_form, shard_of
from dbgrains.state.database_store import DatabaseStateStore
from dbgrains.state.reader import StateReader

TIMEOUT_S: Final = 10.0


STARTS_MAX: Final = 10
"""Limit on activations of a grain between two parts of its import. Beyond that, the import must be rerun."""


class ExportBackend(Protocol):
    """A database that stores grains. Grain names are in `key_form`."""

    states: Any
    """A StateStore that is also a ReadableStore. Read it through a `StateReader`."""

    reminders: ListedReminders

    topics: TopicDatabase | None
    """None if the topics are in neither Redis nor PostgreSQL."""

    has_snapshots: bool
    """True if `snapshot` covers both state and reminders."""

    async def open(self, *, is_new: bool) -> None:
        """Connect. Unless `is_new`, raise ConfigError if the database has no data for the cluster."""

    async def close(self) -> None: ...

    def snapshot(self) -> AbstractAsyncContextManager[None]:
        """Make all reads inside the block use one snapshot, if the database supports that."""

    def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        """Yield the grains of `kind` ('' for all kinds) that have stored data. May yield duplicates."""

    def grains_with_state(self, kind: str) -> AsyncIterator[Sequence[str]]:
        """A faster `grains`, for a caller that needs neither reminders nor `maps_of`."""

    async def maps_of(self, grain: str) -> Sequence[str]:
        """Names of maps and lists that the grain may have."""

    async def small_grains(self, grains: Sequence[str]) -> Mapping[str, SmallGrain]:
        """Read many grains together, inside `snapshot`. The caller reads the omitted grains one by one."""

    async def claim(self, grains: Sequence[str]) -> Mapping[str, int]:
        """Claim the grains that are not active, and return their fencing tokens.

        An import writes no index entries, so this also marks the indexes of their kinds as incomplete.
        """

    async def write(self, grain: str, token: int, version: int, write: Write) -> SaveReply:
        """Write the state of a claimed grain, as `StateStore.write` does."""

    async def release(self, tokens: Mapping[str, int]) -> None:
        """Release claimed grains."""


@asynccontextmanager
async def reading(backend: ExportBackend) -> AsyncIterator[ExportBackend]:
    """Open a database in which the cluster has run."""
    try:
        await backend.open(is_new=False)
        yield backend
    finally:
        await backend.close()


def schemas_in(backend: ExportBackend) -> SchemaStore:
    store = schema_store_of(backend.states)
    assert store is not None  # both backends use a built-in store
    return store


class RedisExportBackend:
    """State and reminders in a `RedisIdentityStorage` that has not been started yet.

    Pass `reminders` if they are stored in another database. When a quarantine delays a claim, `on_wait` is called with
    the delay in seconds.
    """

    has_snapshots = False

    def __init__(
        self,
        cluster: str,
        storage: RedisIdentityStorage,
        reminders: ListedReminders | None = None,
        lease: LeaseConfig | None = None,
        *,
        topics: TopicDatabase | None = None,
        on_wait: Callable[[float], None] = lambda _: None,
    ) -> None:
        self.topics = topics
        self._on_wait = on_wait
        self._cluster = cluster
        self._storage = storage
        self._lease = LeaseConfig() if lease is None else lease
        self.states = DatabaseStateStore(storage)
        self.reminders = storage.reminder_store() if reminders is None else reminders
        self._maps: dict[str, set[str]] = {}
        """Names of the maps and lists of each kind, as far as grains have entries in them."""
        self._member = ""
        self._leases: dict[int, LeaseReply] = {}
        """The lease in each shard in which grains were claimed."""
        self._requests = 0
        self._renewing: asyncio.Task[None] | None = None

    async def open(self, *, is_new: bool) -> None:
        if not is_new and not await self._storage.knows(self._cluster):
            raise _no_data_in(str(self._storage.deployment), self._cluster)
        lease = self._lease
        terms = LeaseTerms(lease.ttl_s, lease.gap_s, lease.quarantine_s)
        await self._storage.start(self._cluster, terms, operation_timeout_s=TIMEOUT_S)
        await self.reminders.start(self._cluster)

    async def close(self) -> None:
        await cancel_and_wait(self._renewing)
        with suppress(DbgrainsError):  # the leases expire anyway
            await asyncio.gather(*(self._storage.leave(shard, self._member, "import") for shard in self._leases))
        await self.reminders.stop()
        await self._storage.stop()

    def snapshot(self) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        # Records from earlier releases do not list their maps, so collect the map names of each kind.
        kinds = f"{encoded(kind)}/*" if kind else "*"
        self._maps = defaultdict(set)
        async for keys in self._storage.keys("E", f"*:{kinds}"):
            for key in keys:
                name, _, grain = key.partition(":")
                self._maps[grain.partition("/")[0]].add(name)
        async for grains in _all_grains(partial(self.grains_with_state, kind), self.reminders, kind):
            yield grains

    def grains_with_state(self, kind: str) -> AsyncIterator[Sequence[str]]:
        return self._storage.keys("S", f"{encoded(kind)}/*" if kind else "*")

    async def maps_of(self, grain: str) -> Sequence[str]:
        recorded = await self._storage.maps_of(shard_of(grain, self._storage.shards), grain)
        return sorted(self._maps.get(grain.partition("/")[0], set()).union(recorded))

    async def small_grains(self, grains: Sequence[str]) -> Mapping[str, SmallGrain]:
        return {}  # without a snapshot, each grain needs its own check for concurrent writes

    async def claim(self, grains: Sequence[str]) -> Mapping[str, int]:
        shards = defaultdict(list)
        for grain in grains:
            shards[shard_of(grain, self._storage.shards)].append(grain)
        found = await asyncio.gather(*(self._claim(shard, some) for shard, some in shards.items()))
        return {grain: token for tokens in found for grain, token in tokens.items()}

    async def write(self, grain: str, token: int, version: int, write: Write) -> SaveReply:
        shard = shard_of(grain, self._storage.shards)
        return await self._storage.write(shard, grain, self._member, token, version, write)

    async def release(self, tokens: Mapping[str, int]) -> None:
        shards = defaultdict(list)
        for grain, token in tokens.items():
            shards[shard_of(grain, self._storage.shards)].append((grain, token))
        await asyncio.gather(*(self._storage.release(shard, self._member, some) for shard, some in shards.items()))

    async def _claim(self, shard: int, grains: Sequence[str]) -> Mapping[str, int]:
        lease = self._leases.get(shard) or await self._join(shard)
        for kind in _kinds_of(grains):
            await self._storage.keep_indexes(shard, kind, "")
        tokens: dict[str, int] = {}
        left = list(grains)
        while left:
            self._requests += 1
            claims = [(grain, self._requests) for grain in left]
            replies = await self._storage.claim(shard, self._member, "import", claims, generation=lease.generation)
            wait_s = 0.0
            waiting = []
            for grain, reply in zip(left, replies, strict=True):
                match reply:
                    case Claimed(token):
                        tokens[grain] = token
                    case Held():
                        pass
                    case Quarantined(remaining_s):
                        waiting.append(grain)
                        wait_s = max(wait_s, remaining_s)
                    case other:
                        raise StorageUnavailableError(f"{grain} could not be claimed: {other}. Repeat the command")
            left = waiting
            if waiting:
                self._on_wait(wait_s)
                await asyncio.sleep(wait_s)
        return tokens

    async def _join(self, shard: int) -> LeaseReply:
        """Acquire a lease. It has a client's address, so members do not try to connect to this process."""
        if self._renewing is None:
            self._member = f"import.{socket.gethostname()}.{id(self):x}"
            self._renewing = new_task(self._renew_forever(), name="dbgrains import lease")
        reply = await self._storage.join(shard, self._member, "import", f"client:{self._member}", 0)
        if reply.code is not LeaseCode.OK:
            raise StorageUnavailableError(f"no lease in shard {shard}: {reply.code.name}. Repeat the command")
        self._leases[shard] = reply
        return reply

    async def _renew_forever(self) -> None:
        while True:
            await asyncio.sleep(self._lease.renew_interval_s)
            with suppress(DbgrainsError):  # the next claim reports the error
                await asyncio.gather(*(self._renew(shard, lease) for shard, lease in list(self._leases.items())))

    async def _renew(self, shard: int, lease: LeaseReply) -> None:
        await self._storage.renew(shard, self._member, "import", token_seen=0, generation=lease.generation, more=False)


class PostgresExportBackend:
    """State and reminders in PostgreSQL.

    PostgreSQL has no activation records, so grains are not claimed. The version check is enough: an import writes only
    to an empty record. An active grain that has not saved yet gets a conflict at its first save, and is recreated from
    the imported state.
    """

    def __init__(
        self,
        states: PostgresStateStore,
        reminders: ListedReminders | None = None,
        *,
        topics: TopicDatabase | None = None,
    ) -> None:
        self.topics = topics
        self.states = states
        self.reminders = states.reminder_store() if reminders is None else reminders
        self.has_snapshots = states.keeps(self.reminders)

    async def open(self, *, is_new: bool) -> None:
        """Connect for an import (`is_new`), or for an export, which raises ConfigError if the cluster has no data."""
        await (self.states.pool.open() if is_new else self._open_for_reading())
        await self.reminders.start(self.states.cluster)
        if is_new:
            return
        # One schema, grain or topic proves that the cluster name is right.
        if await schemas_in(self).read():
            return
        async for _ in self.grains(""):
            return
        if isinstance(self.topics, PostgresTopics):
            async with self.topics.reading():
                if await self.topics.names():
                    return
        raise _no_data_in("PostgreSQL", self.states.cluster)

    async def _open_for_reading(self) -> None:
        """Change the database only if it lacks a table to read, as when it has nothing but topics."""
        pool, tables = self.states.pool, STATE_TABLES | REMINDER_TABLES
        await pool.open_for_reading()
        async with pool.connection() as connection:
            if await has_tables(connection, tables):
                return
            topics = {"dbgrains_topics": TOPIC_TABLES["dbgrains_topics"]}  # an older schema lacks another table
            if not await has_tables(connection, STATE_TABLES) and not await has_tables(connection, topics):
                raise _no_data_in("PostgreSQL", self.states.cluster)
            await pool.schema.prepare(connection, tables)

    async def close(self) -> None:
        await self.reminders.stop()
        await self.states.detach()

    def snapshot(self) -> AbstractAsyncContextManager[None]:
        return self.states.pool.snapshot()

    def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        return _all_grains(partial(self.grains_with_state, kind), self.reminders, kind)

    def grains_with_state(self, kind: str) -> AsyncIterator[Sequence[str]]:
        return self.states.names("dbgrains_grains", kind)

    async def maps_of(self, grain: str) -> Sequence[str]:
        return await self.states.maps_of(grain)

    async def small_grains(self, grains: Sequence[str]) -> Mapping[str, SmallGrain]:
        if not (self.has_snapshots and isinstance(self.reminders, PostgresReminderStore)):
            return {}
        async with self.states.pool.connection() as connection:
            found = await read_small_grains(connection, self.states.cluster, grains)
        for entry in await self.reminders._of_grains(list(found)):
            found[entry.grain].reminders.append(entry)
        return found

    async def claim(self, grains: Sequence[str]) -> Mapping[str, int]:
        await self._invalidate_indexes(grains)
        return dict.fromkeys(grains, 0)

    async def write(self, grain: str, token: int, version: int, write: Write) -> SaveReply:
        """Write one chunk of a grain, with the stored fencing token if there is one.

        A recent `forget` leaves a token, and so does a failed activation between two chunks. The version check still
        protects anything that an activation has saved.
        """
        writer = partial(StateReader, from_key_form(grain), None, self.states)
        reply = await self.states.write(writer(token=token), version, write)
        for _ in range(STARTS_MAX):
            if reply.code is not SaveCode.FENCED:
                break
            reply = await self.states.write(writer(token=await self.states.stored_token(grain)), version, write)
        return reply

    async def release(self, tokens: Mapping[str, int]) -> None:
        await self._invalidate_indexes(tokens)  # an index build may have finished during the import

    async def _invalidate_indexes(self, grains: Collection[str]) -> None:
        for kind in _kinds_of(grains):
            await self.states.note_writer(kind, "")


async def _all_grains(
    with_states: Callable[[], AsyncIterator[Sequence[str]]], reminders: ListedReminders, kind: str
) -> AsyncIterator[Sequence[str]]:
    """Yield the grains that have state or reminders.

    A grain can move between the two sets during the scan: it saves when its only reminder completes, or deletes its
    state and stores an outbox call. Scanning both sets twice finds a grain even after two such moves.
    """
    for listing in (partial(reminders.grains, kind), with_states) * 2:
        async for grains in listing():
            yield grains


def _kinds_of(grains: Collection[str]) -> set[str]:
    return {grain.partition("/")[0] for grain in grains}


def _no_data_in(database: str, cluster: str) -> ConfigError:
    return ConfigError(
        f"{database} has no data for cluster {cluster!r}. Check the cluster name, or start a member first"
    )
