"""DirectWrite: one atomic, fenced write of a grain that the library implements, without a transaction.

A transaction snapshots each value that it reads, to detect and roll back mutations. A grain needs none of that if its
values are immutable, it serializes its writes itself, and it ends its activation when it abandons a write.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, TypeVar

from dbgrains.interfaces.state_store import MapWrite, ReminderWrite
from dbgrains.state.changes import Changes
from dbgrains.state.session import session_of

if TYPE_CHECKING:
    from dbgrains.grains.context import GrainBase
    from dbgrains.state.map import SavedMap
    from dbgrains.state.saved_value import SavedValue

K = TypeVar("K")
V = TypeVar("V")


class DirectWrite:
    """Collects changes. Reads see them only after `commit`."""

    def __init__(self, grain: GrainBase) -> None:
        session = session_of(grain)
        assert session is not None
        self._session = session
        self._changes: Changes | None = None

    def assign(self, state: SavedValue[V], value: V, *, index_key: bytes | None = None) -> None:
        """`index_key` replaces the encoded value in the state's index."""
        memory = state._memory
        encoded = memory.encode(value)
        if index_key is not None:
            encoded = encoded._replace(index_key=index_key)
        self._add(memory.changes(memory.new_save(value), encoded))

    def put(self, state: SavedMap[K, V], entries: Mapping[K, V]) -> None:
        """Replace whole entries, including fields that only a newer release has."""
        if entries:
            encoded = {state._encode_key(key): state._encode(value) for key, value in entries.items()}
            self._add(state._changes(MapWrite(encoded)))

    def clear(self, state: SavedMap[K, V]) -> None:
        self._add(state._changes(MapWrite(clears=True)))

    def change_reminders(self, reminders: Mapping[str, ReminderWrite], saved: Callable[[], None]) -> None:
        if reminders:
            self._add(Changes(reminders=reminders, saved=saved))

    async def commit(self) -> None:
        """Write the changes, if there are any. A retry after StorageUnavailableError applies them once."""
        if self._changes is not None:
            await self._session.write(self._changes)

    def _add(self, changes: Changes) -> None:
        if self._changes is None:
            self._changes = changes
        else:
            self._changes.add(changes)
