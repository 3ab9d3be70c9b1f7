"""State indexes in Redis: queries, and indexing the grains that were stored before their index existed.

A grain's own write updates its index entries, in `identity_state`. Start with `_find`, and `lua/identity/find.lua`.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from itertools import batched
from typing import Any

from dbgrains.backends.redis.client.client import as_text
from dbgrains.backends.redis.identity_base import PAGE, RedisStorageBase, encode_changes
from dbgrains.interfaces.state_index import Index, IndexWrite, versions_in
from dbgrains.interfaces.state_store import SCAN_MAX, KeyRange
from dbgrains.model.identity import shard_of


class RedisStateIndexes(RedisStorageBase):
    """The part of `RedisIdentityStorage` that searches and builds indexes."""

    _kept_indexes: set[tuple[int, str, str]]
    """Shards and kinds for which `keep_indexes` has been done."""

    async def find(self, shard: int, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None:
        found: Sequence[bytes] | None = await self._find(shard, index, entries, "ascending", count)
        return found

    async def find_descending(self, shard: int, index: Index, entries: KeyRange, count: int) -> Sequence[bytes] | None:
        found: Sequence[bytes] | None = await self._find(shard, index, entries, "descending", count)
        return found

    async def count_entries(self, shard: int, index: Index, entries: KeyRange) -> int | None:
        total: int | None = await self._find(shard, index, entries, "count", 0)
        return total

    async def _find(self, shard: int, index: Index, entries: KeyRange, mode: str, count: int) -> Any:
        names = self._keys[shard]
        until = index.end if entries.until is None else entries.until
        arguments = (f"{index.kind}/{index.name}", index.version, entries.first, until, min(count, SCAN_MAX), mode)
        return await self._run("find", [names.history, names.complete, names.entries], arguments)

    async def keep_indexes(self, shard: int, kind: str, versions: str) -> None:
        if (shard, kind, versions) not in self._kept_indexes:
            await self._run("keep_indexes", [self._keys[shard].complete], (kind, versions))
            self._kept_indexes.add((shard, kind, versions))

    async def not_indexed(self, kind: str, versions: str) -> AsyncIterator[tuple[int, Sequence[str]]]:
        """For each page of a kind's states, yield its size and the identities that lack these index versions."""
        wanted = sorted(versions_in(versions))
        async for keys in self.keys("S", f"{kind}/*"):  # nothing else lists the states
            shards = defaultdict(list)
            for key in keys:
                shards[shard_of(key, self._shards)].append(key)
            lacking: list[str] = []
            for shard, in_shard in shards.items():
                for batch in batched(in_shard, PAGE):
                    states = [self._keys[shard].state(key) for key in batch]
                    positions = await self._run("not_indexed", states, wanted, weight=len(states))
                    lacking += (batch[position - 1].partition("/")[2] for position in positions)  # Lua counts from 1
            yield len(keys), lacking

    async def add_to_indexes(self, shard: int, key: str, version: int, index: IndexWrite) -> bool:
        names = self._keys[shard]
        arguments: Sequence[str | bytes | int] = (version, index.versions, *encode_changes(index.values))
        return bool(await self._run("add_to_indexes", [names.state(key), names.entries], arguments))

    async def complete(self, shard: int, kind: str, versions: Mapping[str, str], members: Collection[str]) -> str:
        names = self._keys[shard]
        pairs = [part for name, version in versions.items() for part in (f"{kind}/{name}", version)]
        return as_text(await self._run("complete", [*names.head, names.complete], (len(members), *members, *pairs)))
