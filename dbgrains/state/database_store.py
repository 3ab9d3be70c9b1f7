"""Adapts an identity storage, such as Redis, to the `StateStore` protocol. `store_selection` chooses the adapter."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any, Final, Protocol, cast

from dbgrains.core.cluster.extensions import core_cluster
from dbgrains.interfaces.capabilities import capability, durability_of, flag_of
from dbgrains.interfaces.full_state_store import FullStateStore, look_at_each
from dbgrains.interfaces.past_activation import PastActivation
from dbgrains.interfaces.schema_store import SchemaStore, schema_store_of
from dbgrains.interfaces.several_writes import FencedWrite, Rejection, why_not_several
from dbgrains.interfaces.state_index import Index, IndexWrite
from dbgrains.interfaces.state_store import (
    SCAN_MAX,
    FencedContext,
    KeepsReminders,
    KeyRange,
    NamesPage,
    SaveCode,
    SaveReply,
    StoredValues,
    Write,
)
from dbgrains.model.identity import ClusterIdentity, key_form, shard_of
lazy from dbgrains.lookups.db.storage import IdentityStorage, IndexedStorage, PagedIndexStorage, ValueStorage

SHARD_PAGE: Final = 8
"""Extra entries that a search reads from each shard, so that it rarely needs a second round."""

type _ReadShard = Callable[[int, Index, KeyRange, int], Awaitable[Sequence[bytes] | None]]


class ReplicatedStorage(Protocol):
    """A ValueStorage that can wait until a replica has a write."""

    async def wait_for_replica(self, shard: int) -> None: ...


class BatchingStorage(Protocol):
    """A ValueStorage that reads several grains of a shard in one request."""

    async def _look_many(
        self, shard: int, keys: Sequence[str], names: Sequence[str]
    ) -> Sequence[Mapping[str, bytes] | None]: ...


class VersionStorage(Protocol):
    """A ValueStorage that reads the version of a record without its values."""

    async def read_version(self, shard: int, key: str) -> int: ...


class WalkingStorage(Protocol):
    """A ValueStorage that reads the keys of a map without their order."""

    async def walk_keys(self, shard: int, key: str, name: str, cursor: bytes, count: int) -> NamesPage | None: ...


class SeveralStorage(Protocol):
    """A ValueStorage that can write several records atomically. Each part comes with its shard and its key."""

    async def write_several(self, parts: Sequence[tuple[int, str, FencedWrite]]) -> Rejection | None: ...


class DatabaseStateStore(FullStateStore):
    """Stores grain state in an identity storage, which fences each write by the grain's activation record."""

    def __init__(self, storage: ValueStorage) -> None:
        self._storage = storage
        self._versions = capability(storage, VersionStorage)
        self._batching = capability(storage, BatchingStorage)
        self._walking = capability(storage, WalkingStorage)
        self._keeping = capability(storage, KeepsReminders)
        self.durability = durability_of(storage) or "primary"
        self.drops_ranges = flag_of(storage, "drops_ranges")
        self.forgets_grains = flag_of(storage, "forgets_grains")
        self._forgets_inactive_grains = flag_of(storage, "_forgets_inactive_grains")
        self._forgets_in_part = flag_of(storage, "_forgets_in_part")

    async def open(self, activation: FencedContext) -> StoredValues:
        return await self._storage.open(*_shard_and_key(self._storage, activation))

    async def wait_for_replica(self, activation: FencedContext) -> None:
        """Wait until a replica has the grain's stored state. Only for a storage with `durability="replicated"`."""
        await cast("ReplicatedStorage", self._storage).wait_for_replica(_shard_and_key(self._storage, activation)[0])

    async def look(self, identity: FencedContext) -> StoredValues:
        # `open` does not write here: fencing uses the activation records.
        return await self._storage.open(*_shard_and_key(self._storage, identity))

    async def read_version(self, activation: FencedContext) -> int:
        if self._versions is None:
            return (await self.look(activation)).version
        return await self._versions.read_version(*_shard_and_key(self._storage, activation))

    async def look_many(
        self, grains: Sequence[ClusterIdentity], names: Sequence[str]
    ) -> Sequence[Mapping[str, bytes] | None]:
        shards = cast("IdentityStorage", self._storage).shards
        locations = [(shard_of(key := key_form(grain.kind, grain.identity), shards), key) for grain in grains]
        if self._batching is None:
            return await look_at_each([self._storage.open(*location) for location in locations], names)
        by_shard = defaultdict[int, list[str]](list)
        for shard, key in locations:
            by_shard[shard].append(key)
        reads = [self._batching._look_many(shard, keys, names) for shard, keys in by_shard.items()]
        if len(reads) == 1:
            return await reads[0]
        replies = dict(zip(by_shard, map(iter, await asyncio.gather(*reads)), strict=True))
        return [next(replies[shard]) for shard, _ in locations]

    async def write(self, activation: FencedContext, version: int, write: Write) -> SaveReply:
        member = "" if type(activation) is PastActivation else activation.system.id
        arguments = *_shard_and_key(self._storage, activation), member, activation.token, version, write
        reply = await self._storage.write(*arguments)
        if reply.code is SaveCode.FENCED and await _is_confirmed(activation):
            reply = await self._storage.write(*arguments)
        return reply

    @property
    def _why_not_several(self) -> str:
        return why_not_several(self._storage)

    async def write_several(self, activation: FencedContext, parts: Sequence[FencedWrite]) -> Rejection | None:
        located = [(*_shard_and_key(self._storage, part), part) for part in parts]
        return await cast("SeveralStorage", self._storage).write_several(located)

    def schema_store(self) -> SchemaStore | None:
        return schema_store_of(self._storage)

    def keeps(self, reminders: object) -> bool:
        return self._keeping is not None and self._keeping.keeps(reminders)

    async def read(self, activation: FencedContext, name: str, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        return await self._storage.read(*_shard_and_key(self._storage, activation), name, keys)

    async def scan(
        self, activation: FencedContext, name: str, key_range: KeyRange, count: int, *, backwards: bool = False
    ) -> Sequence[tuple[bytes, bytes]]:
        return await self._storage.scan(
            *_shard_and_key(self._storage, activation), name, key_range, count, backwards=backwards
        )

    async def walk_keys(self, identity: FencedContext, name: str, cursor: bytes, count: int) -> NamesPage | None:
        if self._walking is None:
            return None
        return await self._walking.walk_keys(*_shard_and_key(self._storage, identity), name, cursor, count)

    async def count(self, activation: FencedContext, name: str, key_range: KeyRange) -> int:
        return await self._storage.count(*_shard_and_key(self._storage, activation), name, key_range)

    def __repr__(self) -> str:
        return f"DatabaseStateStore({self._storage!r})"


class IndexedDatabaseStore(DatabaseStateStore):
    """Adds indexes. Each shard has its own, so a search merges their entries."""

    _storage: IndexedStorage

    async def find(self, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None:
        return await self._merged(self._storage.find, index, entries, count, descending=False)

    async def _merged(
        self, read: _ReadShard, index: Index, entries: KeyRange, count: int, *, descending: bool
    ) -> Sequence[bytes] | None:
        """Merge the entries of all shards, reading only a little more than its share from each.

        A shard that returns a full batch may have more entries after it. So the result of a round is certain only up to
        the earliest end of a full batch, and the next round continues there.
        """
        shards, count = range(self._storage.shards), min(count, SCAN_MAX)
        size = min(count, 2 * count // len(shards) + SHARD_PAGE)
        found: list[bytes] = []
        while len(found) < count:
            replies = await asyncio.gather(*(read(shard, index, entries, size) for shard in shards))
            batches = [batch for batch in replies if batch is not None]
            if len(batches) < len(replies):
                return None
            merged = sorted(chain.from_iterable(batches), reverse=descending)
            ends = [batch[-1] for batch in batches if len(batch) == size]
            if not ends:
                return [*found, *merged][:count]
            end = max(ends) if descending else min(ends)
            found += merged[: merged.index(end) + 1]
            entries = replace(entries, until=end) if descending else replace(entries, first=end + b"\0")
        return found[:count]

    async def keep_indexes(self, activation: FencedContext, versions: str) -> None:
        shard, key = _shard_and_key(self._storage, activation)
        await self._storage.keep_indexes(shard, key.partition("/")[0], versions)

    def not_indexed(self, kind: str, versions: str) -> AsyncIterator[tuple[int, Sequence[str]]]:
        return self._storage.not_indexed(kind, versions)

    async def add_to_indexes(self, record: FencedContext, version: int, index: IndexWrite) -> bool:
        return await self._storage.add_to_indexes(*_shard_and_key(self._storage, record), version, index)

    async def complete(self, kind: str, versions: Mapping[str, str], members: Collection[str]) -> str:
        for shard in range(self._storage.shards):
            if member := await self._storage.complete(shard, kind, versions, members):
                return member
        return ""


class PagedDatabaseStore(IndexedDatabaseStore):
    """Also reads indexes in descending order, and counts their entries."""

    @property
    def _paged(self) -> PagedIndexStorage:
        return cast("PagedIndexStorage", self._storage)

    async def find_descending(self, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None:
        return await self._merged(self._paged.find_descending, index, entries, count, descending=True)

    async def count_entries(self, index: Index, entries: KeyRange) -> int | None:
        shards = range(self._storage.shards)
        counts = await asyncio.gather(*(self._paged.count_entries(shard, index, entries) for shard in shards))
        return None if None in counts else sum(count or 0 for count in counts)


def _shard_and_key(storage: Any, activation: FencedContext | FencedWrite) -> tuple[int, str]:
    identity = activation.cluster_identity
    key = key_form(identity.kind, identity.identity)
    return shard_of(key, storage.shards), key


async def _is_confirmed(activation: FencedContext) -> bool:
    """True if the activation still owns its grain. After data loss, this restores its record in the database."""
    from dbgrains.lookups.db.lookup import DbIdentityLookup  # a cluster on PostgreSQL never needs it

    lookup = core_cluster(activation.system).lookup
    return (
        isinstance(lookup, DbIdentityLookup)
        and activation.fence is not None
        and await lookup.confirm(activation.cluster_identity, activation.token, activation.fence)
        and activation.fence.is_open
    )
