"""The map entries and list items that one transaction has handed out.

In a `transactional=True` class, each object has a *snapshot*, its encoded form, from which the commit learns whether it
was mutated. A mutated entry is stored. A mutated item fails the transaction, because a list is append-only.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from dbgrains.state.checks.mutation_watch import Entry
from dbgrains.state.commit.changes import Changes
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.state.tracking.copies import EVICTION_BYTES, Tracked, can_change


class TrackedEntries[T]:
    """The identity map of one `StateMap`: one object for each encoded key."""

    def __init__(self, codec: VersionedCodec, encode: Callable[[dict[bytes, Tracked[T]]], Changes]) -> None:
        """`encode` returns the changes that store some entries."""
        self.by_key: dict[bytes, Tracked[T]] = {}
        self._codec = codec
        self._encode = encode
        self._bytes_until_eviction = EVICTION_BYTES
        self.mutated_count = 0
        """The number of mutated entries at the last removal."""

    def add(self, key: bytes, value: T, stored: bytes | None, snapshot: bytes | None = None) -> None:
        if not can_change(value):
            return
        if self._bytes_until_eviction <= 0:
            self._evict()
        entry = self.by_key[key] = Tracked(value, snapshot or self._codec.snapshot(value), stored)
        self._bytes_until_eviction -= entry.size

    def discard(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.by_key.pop(key, None)

    def prepare_commit(self) -> Changes | None:
        """Return the write of the mutated entries, if there are any. Raises as `put` does."""
        mutated = self._mutated()
        return self._encode(mutated) if mutated else None

    def _mutated(self) -> dict[bytes, Tracked[T]]:
        snapshot = self._codec.snapshot
        return {key: entry for key, entry in self.by_key.items() if snapshot(entry.value) != entry.snapshot}

    def _evict(self) -> None:
        """Drop the unchanged entries that the application can no longer reach, so that a scan needs bounded memory.

        The next removal comes when the size has doubled. That keeps the total cost linear if most entries stay.
        """
        mutated = self._mutated()
        self.mutated_count = len(mutated)
        self.by_key = {key: entry for key, entry in self.by_key.items() if key in mutated or entry.is_held(self._codec)}
        self._bytes_until_eviction = max(EVICTION_BYTES, sum(entry.size for entry in self.by_key.values()))


class TrackedItems[T]:
    """The items of one `StateList`. The transaction reads copies, so that a mutation cannot reach the list."""

    def __init__(self, codec: VersionedCodec) -> None:
        self._codec = codec
        self._copies: dict[int, tuple[T, T]] = {}
        """Each item and its copy, by the item's id. Holding the item keeps that id unique."""
        self.items: list[Tracked[T]] = []

    def copy_of(self, item: T, caller: object) -> T:
        if id(item) not in self._copies:
            if not can_change(item):
                return item
            copy = copy_of_item(self._codec, item, caller)
            self._copies[id(item)] = item, copy
            self.add(copy)
        return self._copies[id(item)][1]

    def add(self, item: T) -> None:
        if can_change(item):
            self.items.append(Tracked(item, self._codec.snapshot(item)))

    @property
    def is_mutated(self) -> bool:
        return any(self._codec.snapshot(item.value) != item.snapshot for item in self.items)


class TrackedObjects:
    """The tracked maps and lists of one transaction. A codec identifies its map or list."""

    def __init__(self) -> None:
        self.maps: dict[VersionedCodec, TrackedEntries[Any]] = {}
        self.lists: dict[VersionedCodec, TrackedItems[Any]] = {}

    def entries(self) -> Iterator[Entry]:
        for codec, entries in self.maps.items():
            for key, entry in entries.by_key.items():
                yield codec, key, entry.value


def copy_of_item[T](codec: VersionedCodec, item: T, caller: object) -> T:
    copy: T = codec.decode(codec.snapshot(item) or codec.encode(item, caller), caller)
    return copy
