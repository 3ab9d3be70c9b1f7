"""IndexSample: checks whether an index that was built with other upgrade functions misses grains.

It loads some grains that were indexed with those functions, and looks up the entries that they should now have. One
absent entry is proof. It does not check all grains, because each lookup asks every shard.
"""

import asyncio
from itertools import batched
from typing import Final
from urllib.parse import unquote

from dbgrains.errors import DbgrainsError
from dbgrains.interfaces.state_index import END_OF_VALUE, Index, IndexedStore
from dbgrains.interfaces.state_store import KeyRange
from dbgrains.model.identity import ClusterIdentity
from dbgrains.state.reader import StateReader
from dbgrains.state.search.index import ClassIndexes
from dbgrains.state.search.index_build import CONCURRENCY
from dbgrains.state.store_selection import declared_state_store
lazy from dbgrains.core.cluster.cluster import CoreCluster

GRAINS_MAX: Final = 1_000
"""Usually enough to find a conversion that affects one grain in 200."""


class IndexSample:
    """One check of a stale index."""

    def __init__(self, cluster: CoreCluster, store: IndexedStore, indexes: ClassIndexes, index: Index) -> None:
        self._cluster, self._store, self._indexes, self._index = cluster, store, indexes, index
        self.started_at = asyncio.get_running_loop().time()
        self.misses_grains = False
        self.has_failed = False
        """True if the database has failed, so that the sample proves nothing."""
        self.ended = asyncio.Event()

    @property
    def is_finished(self) -> bool:
        return self.ended.is_set() and not self.has_failed

    async def take(self) -> None:
        try:
            self.misses_grains = await self._finds_missing_entry()
        except DbgrainsError:
            self.has_failed = True
        finally:
            self.ended.set()

    async def _finds_missing_entry(self) -> bool:
        left, versions = GRAINS_MAX, self._indexes.versions_of([self._index.name])
        async for _, identities in self._store.not_indexed(self._index.kind, versions):
            # Another member's build may be repairing this page, from its start.
            for batch in batched(identities[::-1][:left], CONCURRENCY, strict=False):
                if any(await asyncio.gather(*map(self._lacks_entry, batch))):
                    return True
            if (left := left - len(identities)) <= 0:
                break
        return False

    async def _lacks_entry(self, identity: str) -> bool:
        cluster, indexes, index = self._cluster, self._indexes, self._index
        grain = ClusterIdentity(unquote(index.kind), unquote(identity))
        record = StateReader(grain, cluster.system, declared_state_store(cluster))
        stored = await record.stored()
        if not stored.has_data:
            return False
        try:
            state = indexes.states[index.name]
            value = state._stored_value(stored, cluster, has_single_state=indexes.has_single_state)
            key = indexes.saved[index.name].codec.encode(value)
        except Exception:  # noqa: BLE001 - a validator may raise anything, and the build reports it
            return False
        if key is None:
            return False
        entry = index.beginning + key + END_OF_VALUE + identity.encode()
        found = await self._store.find(index, KeyRange(entry, entry + b"\0"), 1)
        if found is None or found:  # an incomplete index answers no search
            return False
        return (await record.stored()).version == stored.version  # otherwise a save has moved the entry
