"""Sorts the keys that a transaction has changed in a map, so that its counts and scans need not visit them all."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from dbgrains.interfaces.state_store import KeyRange


class SortedKeys:
    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self._keys = sorted(keys)

    def set(self, key: bytes, *, is_member: bool) -> None:
        position = bisect_left(self._keys, key)
        was_member = position < len(self._keys) and self._keys[position] == key
        if is_member != was_member:
            self._keys[position : position + was_member] = [key] if is_member else []

    def _positions(self, key_range: KeyRange) -> range:
        end = len(self._keys) if key_range.until is None else bisect_left(self._keys, key_range.until)
        return range(bisect_left(self._keys, key_range.first), end)

    def within(self, key_range: KeyRange) -> list[bytes]:
        positions = self._positions(key_range)
        return self._keys[positions.start : positions.stop]

    def count(self, key_range: KeyRange) -> int:
        return len(self._positions(key_range))


class ChangedKeys:
    """The keys of one `MapChange`. It is created by the first count or scan, and then follows the later changes."""

    def __init__(self, keys: Iterable[bytes]) -> None:
        self.uncounted = dict.fromkeys(keys)
        """The keys that have changed since the last `count_in`."""
        self.all = SortedKeys(self.uncounted)
        self._added, self._removed = SortedKeys(), SortedKeys()

    def add(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.all.set(key, is_member=True)
            self.uncounted[key] = None

    def count_in(self, entries: Mapping[bytes, bytes | None], is_stored: Mapping[bytes, bool] | None) -> None:
        """Classify the `uncounted` keys. `is_stored` has them all, or is None if the map is cleared first."""
        for key in self.uncounted:
            exists, existed = entries[key] is not None, is_stored is not None and is_stored[key]
            self._added.set(key, is_member=exists and not existed)
            self._removed.set(key, is_member=existed and not exists)
        self.uncounted = {}

    def growth(self, key_range: KeyRange) -> int:
        """The number of entries that the counted changes add to a range."""
        return self._added.count(key_range) - self._removed.count(key_range)


@dataclass(slots=True)
class StoredFacts:
    """What a transaction has read about the stored entries of a map. The write lock keeps it valid."""

    has_key: dict[bytes, bool] = field(default_factory=dict)
    counts: dict[KeyRange, int] = field(default_factory=dict)
