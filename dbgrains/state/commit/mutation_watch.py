"""Detects a map entry or list item that a transaction mutates but does not store.

The commit cannot store such a mutation: `SavedMap.get` returns a copy, and applications rely on that, for example to
blank a password before they return the entry. So it is only reported. An object is encoded when the transaction reads
it, and again at the commit. Only the first objects are watched, which limits the cost for a transaction that scans.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final, NamedTuple

from dbgrains.state.commit.value_in_memory import is_mutable
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.util.log_summary import LogSummary

READS_MAX: Final = 100

BYTES_MAX: Final = 64_000


class _Read(NamedTuple):
    codec: VersionedCodec
    key: bytes | None
    value: object
    snapshot: bytes | None


class MutationWatch:
    """The entries and items that one transaction has read. A codec identifies its map or list."""

    def __init__(self) -> None:
        self._reads: list[_Read] = []
        self._count = self._bytes = 0

    def add(self, codec: VersionedCodec, value: object, *, key: bytes | None = None) -> None:
        """Watch the map entry at `key`, or a list item, which has no key."""
        if self._count < READS_MAX and self._bytes < BYTES_MAX and is_mutable(value):
            snapshot = codec.snapshot(value)
            self._reads.append(_Read(codec, key, value, snapshot))
            self._count += 1
            self._bytes += len(snapshot or b"")

    def discard(self, codec: VersionedCodec, keys: Container[bytes | None]) -> None:
        """Stop watching entries that the transaction has put or removed."""
        self._reads = [read for read in self._reads if read.codec is not codec or read.key not in keys]

    def discard_all(self, codec: VersionedCodec) -> None:
        """Stop watching a map or list that the transaction has cleared."""
        self._reads = [read for read in self._reads if read.codec is not codec]

    def report(self, log: LogSummary, identity: str) -> None:
        """Warn once per state field whose objects differ from their snapshots."""
        for codec, key, value, snapshot in self._reads:
            if codec.snapshot(value) == snapshot:
                continue
            if key is None:
                event = "a transaction mutated a list item, which is not stored"
                advice = "use a StateMap or a State(list[...]) for items that change"
            else:
                event = "a transaction mutated a map entry but did not store it"
                advice = "call `put` after the change, or mutate a copy if the change must not be stored"
            log.warning_once(event, {"identity": identity}, state=codec.state, help=advice)
