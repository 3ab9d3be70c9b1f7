"""Find grains by their declared states, on a member that hosts their kind.

`search_for` makes one range of an index from the conditions of a caller. `Finder` reads it, and makes sure that nothing
is missing there. An index may lack grains for two reasons:

    a member writes without it     It runs a version of the class, or of dbgrains, that doesn't know the index. While
                                   there is one, nothing is found.
    grains were saved before it    The first search looks at all records of the kind. If one is missing in the index,
                                   `dbgrains index` has to add them.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Mapping, Sequence
from functools import reduce
from operator import and_
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from dbgrains.actor.failure_text import summary_of
from dbgrains.actor.task_set import TaskSet
from dbgrains.config import described
from dbgrains.errors import ClusterNotRunningError, ClusterStateError, ConfigError, DbgrainsError, StorageError
from dbgrains.grains.state_index import (
    INDEX_LABEL,
    LISTED,
    FindGrains,
    Index,
    IndexedStore,
    IndexProgress,
    joined,
    lacks,
)
from dbgrains.grains.state_store import KeyRange
from dbgrains.logger import get_logger
from dbgrains.sansio.identity import ClusterIdentity, encoded
from dbgrains.state.index import ClassIndexes, Condition
from dbgrains.state.reader import StateReader

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import Cluster

CHECK_S: Final = 3.0
"""Time that a search may take to see that an index is complete. In Redis some 100,000 records are looked at by then."""


def search_for(cls: type, indexes: ClassIndexes, kind: str, conditions: Sequence[Condition]) -> FindGrains:
    """The search for the grains of a class that fulfil all conditions. TypeError when no index can answer it."""
    what = f"find({cls.__qualname__}, ...)"
    for condition in conditions:
        if not isinstance(condition, Condition):
            raise TypeError(
                f"{what}: got {described(condition)}; expected a condition for a state of the class, such as "
                f'{cls.__qualname__}.status == "open"'
            )
        known = indexes.states.get(condition.state.name)
        if known is None or known.what != condition.state.what:
            raise TypeError(f"{what}: {condition.state.what} is no state of this class")
    if not conditions and LISTED not in indexes.versions:
        raise TypeError(
            f"find({cls.__qualname__}): its grains are not listed. Write class {cls.__qualname__}(Grain, listed=True), "
            "and run `dbgrains index` if grains of the class are stored already"
        )
    found = reduce(and_, conditions) if conditions else None
    name = LISTED if found is None else found.state.name
    index = Index(encoded(kind), name, indexes.versions[name])
    entries = KeyRange() if found is None else found.entries
    until = index.end if entries.until is None else index.beginning + entries.until
    return FindGrains(kind, name, index.version, index.beginning + entries.first, until)


ADDED_AT_ONCE: Final = 50
"""Grains that are read and added to indexes at the same time. Calls of grains are still answered in between."""

PAUSE_S: Final = 0.25

OTHER_WRITER_S: Final = 60.0
"""Longest wait of `dbgrains index` for the lease of a lost member to end."""

log = get_logger(__name__)


class Finder:
    """Searches for the grains of one cluster."""

    def __init__(self, cluster: Cluster, store: Any) -> None:
        self._cluster: Cluster = weakref.proxy(cluster)  # which keeps this object
        self._store = store
        self._checks: dict[Index, asyncio.Task[DbgrainsError | None]] = {}
        """The look at all records for each index that needs one now. All searches wait for the same one."""
        self._adding: dict[str, IndexProgress] = {}
        """The last run of `add_all` for each kind."""
        self._tasks = TaskSet(log, "grains were not added to their indexes")
        cluster.system.on_shutdown(self._tasks.close)

    async def find(self, indexes: ClassIndexes, search: FindGrains) -> Sequence[bytes]:
        """The first entries of a search. ClusterStateError while grains may be missing among them."""
        index, entries = search.index, KeyRange(search.first, search.until)
        what = f"find grains of kind {search.kind!r}" + (f" by {index.name!r}" if index.name != LISTED else "")
        if not isinstance(self._store, IndexedStore):
            raise ConfigError(f"{what}: {self._store!r} keeps no indexes")
        versions = {index.name: index.version}
        self._check_members(what, indexes, search.kind, versions)
        found = await self._store.find(index, entries, search.count)
        if found is None:
            check = self._checks.get(index)
            if check is None:
                check = self._tasks.spawn(self._complete(what, indexes, search.kind, versions), "dbgrains index check")
                self._checks[index] = check
                check.add_done_callback(lambda _: self._checks.pop(index))
            await asyncio.wait((check,))
            if check.cancelled():
                raise ClusterNotRunningError(f"{what}: member {self._cluster.member_id} is stopping")
            if (error := check.result()) is not None:
                raise error.again()
            found = await self._store.find(index, entries, search.count)
        if found is None:
            raise ClusterStateError(f"{what}: the index has just become incomplete; try again")
        return found

    def _check_members(self, what: str, indexes: ClassIndexes, kind: str, versions: Mapping[str, str]) -> None:
        if not versions.items() <= indexes.versions.items():
            raise ClusterStateError(
                f"{what}: member {self._cluster.member_id} has a version of their class without this index"
            )
        for member in self._cluster.member_list.topology.hosting(kind):
            if lacks(member.labels.get(f"{INDEX_LABEL}{kind}", ""), joined(versions.values())):
                raise ClusterStateError(
                    f"{what}: member {member.id} hosts them with a version that doesn't keep this index, so some may "
                    "be missing. It works once that member has been replaced"
                )

    def add_all(self, indexes: ClassIndexes, kind: str, *, begins: bool, is_only: bool) -> IndexProgress:
        """Add all grains of a kind to its indexes, unless that is under way. Returns at once how far it is.

        `is_only`: the class has one single value.
        """
        if not indexes.versions:
            raise ClusterStateError(f"kind {kind!r} has no index: its class says neither listed=True nor index=True")
        progress = self._adding.get(kind)
        if progress is None or (begins and not progress.is_running):
            progress = self._adding[kind] = IndexProgress()
            self._tasks.spawn(self._add_all(indexes, kind, progress, is_only=is_only), "dbgrains index")
        return progress

    async def _add_all(self, indexes: ClassIndexes, kind: str, progress: IndexProgress, *, is_only: bool) -> None:
        store = self._store

        async def add(identity: str) -> None:
            record = StateReader(ClusterIdentity(kind, unquote(identity)), self._cluster.system, store)
            stored = await record.stored()
            try:
                values = indexes.of(lambda state: state.stored_value(stored, self._cluster, is_only=is_only))
            except StorageError as error:
                raise ClusterStateError(f"{record.cluster_identity}: {error}") from error
            # If it has just been written, its writer has added it, or the next round does.
            is_added = await store.add_to_indexes(record, stored.version, values)
            progress.added += is_added

        async def add_missing() -> bool:
            """Look at all records, and add those that are missing. True if there was none."""
            is_done, progress.looked_at = True, 0
            async for count, lacking in store.not_indexed(encoded(kind), indexes.all_versions):
                for first in range(0, len(lacking), ADDED_AT_ONCE):
                    is_done = False
                    await asyncio.gather(*map(add, lacking[first : first + ADDED_AT_ONCE]))
                progress.looked_at += count
            return is_done

        what, loop, is_complete = f"index {kind!r}", asyncio.get_running_loop(), False
        try:
            while not is_complete:
                self._check_members(what, indexes, kind, indexes.versions)
                await self._wait_for_others(what, kind, loop.time() + OTHER_WRITER_S)
                is_complete = await add_missing() and await self._note_complete(what, indexes, kind, indexes.versions)
        except DbgrainsError as error:
            progress.problem = str(error)
        except BaseException as error:
            progress.problem = summary_of(error)
            raise
        finally:
            progress.is_running = False

    async def _complete(
        self, what: str, indexes: ClassIndexes, kind: str, versions: Mapping[str, str]
    ) -> DbgrainsError | None:
        """Look at all records of the kind. The result is the error for those who search, if one may be missing."""
        try:
            await self._check_records(what, indexes, kind, versions)
        except DbgrainsError as error:
            return error
        return None

    async def _check_records(self, what: str, indexes: ClassIndexes, kind: str, versions: Mapping[str, str]) -> None:
        until, is_complete = asyncio.get_running_loop().time() + CHECK_S, False
        while not is_complete:
            await self._wait_for_others(what, kind, until)
            looked_at = 0
            try:
                async with asyncio.timeout_at(until):
                    async for count, lacking in self._store.not_indexed(encoded(kind), joined(versions.values())):
                        looked_at += count
                        if lacking:
                            raise ClusterStateError(
                                f"{what}: grains such as {lacking[0]!r} were stored without this index; add them with "
                                f"`dbgrains index {encoded(kind)}`"
                            )
            except TimeoutError:
                raise ClusterStateError(
                    f"{what}: it is not known whether all grains are in the index. {looked_at:,} of them were looked "
                    f"at in {CHECK_S:g} s; `dbgrains index {encoded(kind)}` looks at all"
                ) from None
            is_complete = await self._note_complete(what, indexes, kind, versions)

    async def _wait_for_others(self, what: str, kind: str, until: float) -> None:
        """Wait until only members may save. What others save after their records were looked at would not be found."""
        while other := await self._store.complete(encoded(kind), {}, self._member_ids()):
            if asyncio.get_running_loop().time() > until:
                raise ClusterStateError(
                    f"{what}: {other} may still save, and is no member; try again when its lease has ended"
                )
            await asyncio.sleep(PAUSE_S)  # it may be joining, or have been lost

    async def _note_complete(self, what: str, indexes: ClassIndexes, kind: str, versions: Mapping[str, str]) -> bool:
        """Note that all records are in these indexes. False, and nothing noted, if others than members may save now."""
        self._check_members(what, indexes, kind, versions)  # one may have joined while records were looked at
        return not await self._store.complete(encoded(kind), versions, self._member_ids())

    def _member_ids(self) -> list[str]:
        return [member.id for member in self._cluster.members]
