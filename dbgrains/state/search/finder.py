"""Run searches on a member that hosts the kind.

`search_for` turns the conditions of a caller into one range of an index, and `Finder` reads that range. A search never
reads an incomplete index: it starts a background build (`index_build`), waits briefly, and otherwise raises an error.

A complete index is stale if it was built with other upgrade functions. It is rebuilt once all hosts of the kind have
the same functions. Most functions change no indexed value, so until then the index answers searches, unless a sample of
its grains shows that it misses some (`stale_index`).
"""

import asyncio
import math
import weakref
from collections.abc import Sequence
from functools import reduce
from operator import and_
from typing import Final

from dbgrains.concurrency.periodic import wait_for_event
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.config import described_type
from dbgrains.errors import ClusterStateError
from dbgrains.interfaces.full_state_store import FullStateStore
from dbgrains.interfaces.state_index import (
    LISTED,
    FindGrains,
    FoundGrains,
    Index,
    IndexProgress,
    joined,
)
from dbgrains.interfaces.state_store import KeyRange
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import encoded
from dbgrains.state.search.index import UPGRADES_MARK, ClassIndexes, Condition
from dbgrains.state.search.index_build import IndexBuild, check_hosts, not_ready
from dbgrains.state.search.stale_index import IndexSample
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.model.topology import Topology

BUILD_WAIT_S: Final = 3.0
"""Longest wait of a search for an index build."""

REBUILD_RETRY_S: Final = 60.0
"""Minimum interval between rebuilds of an index that answers searches during them."""

log = get_logger(__name__)


def search_for(cls: type, indexes: ClassIndexes, kind: str, conditions: Sequence[Condition]) -> FindGrains:
    """Build the search for grains that match all conditions. Raises TypeError if no index supports it."""
    what = f"find({cls.__qualname__}, ...)"
    names = {declaration._what: name for name, declaration in indexes.declared.items()}
    for condition in conditions:
        if not isinstance(condition, Condition):
            raise TypeError(
                f"{what}: got {described_type(condition)}; expected a condition for a state of the class, such as "
                f'{cls.__qualname__}.status == "open"'
            )
        if condition.state._what not in names:
            raise TypeError(f"{what}: {condition.state._what} is not a state of this class")
    if not conditions and LISTED not in indexes.versions:
        raise TypeError(
            f"find({cls.__qualname__}): its grains are not listed. Write class {cls.__qualname__}(Grain, listed=True)"
        )
    found = reduce(and_, conditions) if conditions else None  # `&` intersects the ranges of conditions on one state
    name = LISTED if found is None else names[found.state._what]
    index = Index(encoded(kind), name, indexes.base_versions[name])
    entries = KeyRange() if found is None else found.entries
    until = index.end if entries.until is None else index.beginning + entries.until
    return FindGrains(kind, name, index.version, index.beginning + entries.first, until)


class Finder:
    """Searches for the grains of one cluster."""

    def __init__(self, cluster: CoreCluster, store: FullStateStore) -> None:
        self._cluster: CoreCluster = weakref.proxy(cluster)  # the cluster owns this object
        self._store = store
        self._builds: dict[tuple[str, tuple[str, ...]], IndexBuild] = {}
        """The latest build by kind and index names. Concurrent searches share it."""
        self._up_to_date_in: dict[Index, Topology] = {}
        """The topology in which each index was last found not to be stale. Only another member can make it stale."""
        self._samples: dict[Index, tuple[bool, IndexSample]] = {}
        """The sample of each stale index, and whether all hosts had the same upgrade functions when it was taken."""
        self._tasks = TaskSet(log, "index build failed")
        cluster.system.on_shutdown(self._tasks.close)

    async def find(self, indexes: ClassIndexes, search: FindGrains) -> FoundGrains:
        """Run a search, and build its index if necessary. Raises ClusterStateError while that may be incomplete.

        An incomplete index would miss grains, so the search fails if its build takes more than `BUILD_WAIT_S`.
        """
        self._check_supported(indexes, search)
        check_hosts(self._cluster, search.kind, joined([search.version]), ignores_upgrades=True)
        names = (search.name,)
        previous = self._builds.get((search.kind, names))
        now = asyncio.get_running_loop().time
        deadline = now() + BUILD_WAIT_S
        if await self._is_stale(indexes, search.index):
            await self._rebuild(indexes, search, deadline)
        if (found := await self._read(search)) is not None:
            return found

        # The index is incomplete, for example because it was added after grains were stored.
        build = self._start_build(indexes, search.kind, names, interval_s=0.0)
        await wait_for_event(build.ended, deadline - now())
        if (found := await self._read(search)) is not None:
            return found
        if build.error is not None:
            raise build.error.again()
        failure = f" The previous build failed: {previous.error}" if previous and previous.error else ""
        raise not_ready(
            f"grains of kind {search.kind!r}: the index is being built ({build.progress.looked_at:,} grains scanned). "
            f"Retry later; `dbgrains index {encoded(search.kind)}` waits until it is complete.{failure}"
        )

    def add_all(self, indexes: ClassIndexes, kind: str, *, begins: bool) -> IndexProgress:
        """Start to build all indexes of a kind, unless that build is running. Return its progress immediately."""
        if not indexes.versions:
            raise ClusterStateError(
                f"kind {kind!r} has no index: its class has neither listed=True nor index=True, nor a StateIndex"
            )
        return self._start_build(indexes, kind, tuple(indexes.versions), 0.0 if begins else math.inf).progress

    def _start_build(self, indexes: ClassIndexes, kind: str, names: tuple[str, ...], interval_s: float) -> IndexBuild:
        """Start a build, or return the latest one if it is running or started less than `interval_s` ago."""
        build, now = self._builds.get((kind, names)), asyncio.get_running_loop().time()
        if build is None or (not build.progress.is_running and now >= build.started_at + interval_s):
            build = self._builds[kind, names] = IndexBuild(
                self._cluster, self._store.indexes_or_error(kind), kind, indexes, names
            )
            self._tasks.spawn(build.run(), "dbgrains index build")
        return build

    def _check_supported(self, indexes: ClassIndexes, search: FindGrains) -> None:
        what = f"grains of kind {search.kind!r}"
        self._store.indexes_or_error(search.kind)
        if search.descending or search.counts:
            self._store.paged_or_error(search.kind)
        if indexes.base_versions.get(search.name) != search.version:
            raise ClusterStateError(
                f"{what}: member {self._cluster.member_id} has a version of their class without this index"
            )

    async def _rebuild(self, indexes: ClassIndexes, search: FindGrains, deadline: float) -> None:
        """Rebuild a stale index if all hosts agree on it. Raises ClusterStateError while it is known to miss grains."""
        index, kind = search.index, search.kind
        try:
            check_hosts(self._cluster, kind, joined([indexes.versions[index.name]]))
            hosts_agree = True
        except ClusterStateError:  # as during a rolling deployment, so a build would fail
            hosts_agree = False
        # The sample comes first, because a build repairs the entries that it passes. It is taken again after the
        # deployment, because old members have saved more grains until then.
        agreed, sample = self._samples.get(index, (False, None))
        if sample is None or sample.has_failed or agreed != hosts_agree:
            sample = IndexSample(self._cluster, self._store.indexes_or_error(kind), indexes, index)
            self._samples[index] = hosts_agree, sample
            self._tasks.spawn(sample.take(), "dbgrains index sample")
        now = asyncio.get_running_loop().time
        await wait_for_event(sample.ended, sample.started_at + BUILD_WAIT_S - now())

        build = None
        if hosts_agree and sample.is_finished:
            build = self._start_build(indexes, kind, (index.name,), 0.0 if sample.misses_grains else REBUILD_RETRY_S)
            until = min(deadline, build.started_at + BUILD_WAIT_S)  # a small index is rebuilt by then
            await wait_for_event(build.ended, until - now())
        if not sample.misses_grains or not await self._is_stale(indexes, index):
            return
        if build is not None and build.error is not None:
            raise build.error.again()
        raise not_ready(
            f"grains of kind {kind!r}: the values in the index {index.name!r} were converted, so it misses grains "
            "until it is rebuilt. Retry when all members have the same upgrade functions; "
            f"`dbgrains index {index.kind}` then waits until it is complete"
        )

    async def _is_stale(self, indexes: ClassIndexes, index: Index) -> bool:
        """True if the index is complete, but was built with other upgrade functions than this member has.

        An upgrade function converts old records on load, say from "OPEN" to "open", but their index entries still have
        the old value. So a finished build stores two completion markers. Searches need only the first, which ignores
        upgrades. The second, named with `UPGRADES_MARK`, is valid only for the upgrades that the build has applied.
        """
        topology = self._cluster.member_list.topology
        if index.name == LISTED:  # the list of all grains has no values
            return False
        if self._up_to_date_in.get(index) is topology:  # only a change of members can bring other functions
            return False
        second_marker = Index(index.kind, index.name + UPGRADES_MARK, indexes.versions[index.name])
        if await self._is_complete(second_marker):
            self._up_to_date_in[index] = topology
            self._samples.pop(index, None)
            return False
        return await self._is_complete(index)  # an incomplete index needs a first build instead

    async def _is_complete(self, index: Index) -> bool:
        """True if the store has recorded a finished build of `index` in its version."""
        return (
            await self._store.indexes_or_error(index.kind).find(index, KeyRange(index.beginning, index.end), 1)
            is not None
        )

    async def _read(self, search: FindGrains) -> FoundGrains | None:
        """The result of a search; None unless the index is complete in the version that the search names."""
        kind, index, entries = search.kind, search.index, KeyRange(search.first, search.until)
        if search.counts:
            total = await self._store.paged_or_error(kind).count_entries(index, entries)
            return None if total is None else FoundGrains([], total)
        read = (
            self._store.paged_or_error(kind).find_descending
            if search.descending
            else self._store.indexes_or_error(kind).find
        )
        found = await read(index, entries, search.count)
        return None if found is None else FoundGrains(list(found))
