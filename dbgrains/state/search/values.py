"""The stored values of a page's grains, read without activating them.

A member that hosts the kind reads the bytes. The caller decodes them with its own class, and drops the grains that have
changed since the index was read and no longer match.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import unquote

from dbgrains.errors import StorageCorruptError, StorageUnavailableError
from dbgrains.errors.failure_text import summary_of, text_of
from dbgrains.interfaces.state_index import END_OF_VALUE, LISTED, FindGrains, ReadValues, ValuesRead, identity_in
from dbgrains.interfaces.state_store import OWNER, UNNAMED, StoredValues
from dbgrains.model.identity import ClusterIdentity
from dbgrains.state.reader import StateReader
from dbgrains.state.search.index import ClassIndexes
from dbgrains.state.store_selection import declared_state_store
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.state.value import State

GRAINS_MAX: Final = 100
"""Grains that one request reads."""


async def read_here(cluster: CoreCluster, request: ReadValues, bytes_max: int | None = None) -> ValuesRead:
    """Read the first grains of the request that fit into `bytes_max`, and at least one."""
    store = declared_state_store(cluster)
    grains = [ClusterIdentity(request.kind, identity) for identity in request.identities[:GRAINS_MAX]]
    found = await store.look_at_values([StateReader(grain, cluster.system, store) for grain in grains], request.names)
    if bytes_max is not None:
        for count, values in enumerate(found):
            bytes_max -= sum(map(len, (values or {}).values()))
            if count and bytes_max < 0:
                return ValuesRead(found[:count])
    return ValuesRead(found)


class PageValues:
    """Reads one state of the grains that `search` finds. `caller` creates the grain references in the values."""

    def __init__(
        self,
        indexes: ClassIndexes,
        search: FindGrains,
        state: State[Any],
        caller: object,
        read: Callable[[ReadValues], Awaitable[ValuesRead]],
    ) -> None:
        self._indexes, self._search, self._state, self._caller, self._read = indexes, search, state, caller, read
        self._indexed = None if search.name == LISTED else indexes.states[search.name]
        self._beginning = search.index.beginning

    async def __call__(self, entries: Sequence[bytes]) -> list[tuple[str, Any]]:
        """The identity and the value of each entry's grain, if that still matches."""
        identities = [unquote(identity_in(entry)) for entry in entries]
        names = sorted({UNNAMED, OWNER, self._state.name, (self._indexed or self._state).name})
        found: list[Mapping[str, bytes] | None] = []
        count = GRAINS_MAX
        while len(found) < len(identities):
            reply = await self._read(ReadValues(self._search.kind, identities[len(found) : len(found) + count], names))
            found += reply.grains
            count = min(GRAINS_MAX, 2 * len(reply.grains))  # a reply is cut short if the values are large
        rows = []
        for entry, identity, values in zip(entries, identities, found, strict=True):
            if values is None:
                continue
            stored = StoredValues(1, values)
            indexed = None if self._indexed is None else self._load(self._indexed, identity, stored)
            if self._indexed is None or self._matches(indexed, entry):
                rows += [
                    (identity, indexed if self._indexed is self._state else self._load(self._state, identity, stored))
                ]
        return rows

    def _matches(self, value: object, entry: bytes) -> bool:
        try:
            key = self._indexes.saved[self._search.name].codec.encode(value)
        except ValueError as error:  # a new validator or upgrade function has changed it
            raise StorageCorruptError(f"{self._search.kind}/{unquote(identity_in(entry))}: {error}") from error
        if key is None:
            return False
        return self._search.first <= self._beginning + key + entry[entry.rindex(END_OF_VALUE) :] < self._search.until

    def _load(self, state: State[Any], identity: str, stored: StoredValues) -> Any:
        try:
            return state._stored_value(stored, self._caller, has_single_state=self._indexes.has_single_state)
        except StorageUnavailableError as error:  # newer code has stored it
            error.args = (f"{self._search.kind}/{identity}: {error}",)
            raise
        except Exception as error:
            text = text_of(error) if isinstance(error, StorageCorruptError) else summary_of(error)
            raise StorageCorruptError(f"{self._search.kind}/{identity} does not load: {text}") from error
