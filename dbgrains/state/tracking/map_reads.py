"""Applies the rule of `stale_reads` to a map: a call cannot replace an entry that has changed since the call read it.

The running calls that have read a map share its `ChangeLog`, which numbers the writes. Each has a `MapReader`, with the
number at each of its reads. A missing key counts as read, and so does every key in the range of a scan.

Both records are bounded. Each treats what it has dropped as if it concerned all keys, so it can only reject too much.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from operator import itemgetter
from typing import Final, NamedTuple

from dbgrains.interfaces.state_store import KeyRange, MapWrite

KEYS_MAX: Final = 20_000
"""The changed keys in a log, and the keys that one reader has read."""

RANGES_MAX: Final = 1_000
"""The scanned pages of one reader."""


class _Change(NamedTuple):
    number: int
    writer: object
    """The `identity` of the reader that has made it. None for other code."""


class ChangeLog:
    """The writes of one map. It exists only as long as a reader refers to it."""

    def __init__(self) -> None:
        self.number = 0
        """The number of the latest write."""
        self.readers: set[object] = set()
        """The `identity` of each."""
        self.by_key = OrderedDict[bytes, _Change]()
        self._of_all_keys: list[_Change] = []
        """The latest such changes of two writers. One of them is not the reader that asks."""

    def record(self, write: MapWrite, writer: object) -> None:
        """Call this once the store has applied `write`."""
        if self.readers == {writer}:  # or a call's own bulk write would fill the log
            return
        self.number += 1
        change = _Change(self.number, writer)
        if write.clears:
            self._record_for_all_keys(change)
        for key in write.entries:
            self.by_key[key] = change
            self.by_key.move_to_end(key)
        while len(self.by_key) > KEYS_MAX:
            self._record_for_all_keys(self.by_key.popitem(last=False)[1])

    def _record_for_all_keys(self, change: _Change) -> None:
        latest_first = sorted((change, *self._of_all_keys), key=itemgetter(0), reverse=True)
        latest = latest_first[0]
        self._of_all_keys = [latest, *(other for other in latest_first if other.writer is not latest.writer)][:2]

    def last_change(self, key: bytes | None, reader: object) -> int:
        """The number of the last write of `key`, or for None of all keys, that `reader` has not made. 0 if none."""
        of_key = None if key is None else self.by_key.get(key)
        changes = self._of_all_keys if of_key is None else [*self._of_all_keys, of_key]
        return max((change.number for change in changes if change.writer is not reader), default=0)


@dataclass(slots=True)
class ReadRange:
    """The keys that a count, or one page of a scan, has shown."""

    keys: KeyRange
    number: int
    backwards: bool
    last: bytes | None = None
    """The last key that the scan has returned. A loop may end in the middle of a page."""
    is_complete: bool = False
    is_count: bool = False

    def __contains__(self, key: bytes) -> bool:
        if key < self.keys.first or (self.keys.until is not None and key >= self.keys.until):
            return False
        if self.is_complete or self.last is None:
            return self.is_complete
        return key >= self.last if self.backwards else key <= self.last


class MapReader:
    """What one call has read of one map. Record a read before its request, because a write may overtake that."""

    __slots__ = ("_dropped_at", "_keys", "_log", "_ranges", "identity", "method")

    def __init__(self, log: ChangeLog, method: str) -> None:
        self.method = method
        self.identity = object()
        """Stands for this reader in the log, which must not keep it alive."""
        self._log = log
        self._keys: dict[bytes, int] = {}
        self._ranges: list[ReadRange] = []
        self._dropped_at: int | None = None
        """The number at the earliest read that was dropped."""
        log.readers.add(self.identity)

    def __del__(self) -> None:
        self._log.readers.remove(self.identity)

    def read_keys(self, keys: Iterable[bytes]) -> None:
        self._keys |= dict.fromkeys(keys, self._log.number)
        if len(self._keys) > KEYS_MAX:
            oldest_first = sorted(self._keys.items(), key=itemgetter(1))
            self._keys = dict(oldest_first[-KEYS_MAX // 2 :])
            self._record_dropped(oldest_first[0][1])

    def read_range(self, keys: KeyRange, *, backwards: bool = False) -> ReadRange:
        """The result has no key yet: set its `last` or `is_complete`."""
        if len(self._ranges) >= RANGES_MAX:
            self._record_dropped(self._ranges.pop(0).number)
        self._ranges.append(read := ReadRange(keys, self._log.number, backwards))
        return read

    def count_range(self, keys: KeyRange) -> None:
        """A count shows no values. So it is a read only of the keys that the call has not read in another way."""
        read = self.read_range(keys)
        read.is_complete = read.is_count = True

    def _record_dropped(self, number: int) -> None:
        self._dropped_at = number if self._dropped_at is None else min(self._dropped_at, number)

    def would_lose_change(self, write: MapWrite) -> bool:
        """True if `write` replaces or removes an entry that other code has changed since this call last read it."""
        if not write.clears:
            return any(map(self._is_stale, write.entries))
        numbers = [*self._keys.values(), *(read.number for read in self._ranges)]
        last_read = max(numbers, default=self._log.number)
        return last_read < self._log.last_change(None, self.identity) or any(map(self._is_stale, self._log.by_key))

    def _is_stale(self, key: bytes) -> bool:
        if not (changed_at := self._log.last_change(key, self.identity)):
            return False
        ranges = [read for read in self._ranges if key in read]
        reads = [number for number in (self._keys.get(key), self._dropped_at) if number is not None]
        reads += [read.number for read in ranges if not read.is_count]
        return max(reads or [read.number for read in ranges], default=changed_at) < changed_at
