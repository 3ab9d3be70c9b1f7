"""Detects the mutation that `tracking/copies` cannot see: of a map entry that an attribute holds since an earlier call.

An object is encoded when the call reads it, and again when the call ends. Only the first objects are watched, which
limits the cost of a scan.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from dbgrains.state.tracking.object_graph import is_mutable
lazy from dbgrains.state.encoding.versioned import VersionedCodec

type Entry = tuple["VersionedCodec", bytes, object]
"""An object of a map, with the codec of that map and its key."""

READS_MAX: Final = 100

BYTES_MAX: Final = 64_000

_THOROUGH_FACTOR: Final = 50
"""Multiplies both limits in development."""


class _Read(NamedTuple):
    value: object
    snapshot: bytes | None
    is_reported: bool


class MutationWatch:
    """The entries that one call has read. A codec identifies its map."""

    def __init__(self, *, is_thorough: bool) -> None:
        self._reads: dict[VersionedCodec, dict[bytes, list[_Read]]] = {}
        factor = _THOROUGH_FACTOR if is_thorough else 1
        self._reads_left, self._bytes_left = READS_MAX * factor, BYTES_MAX * factor

    def add(self, codec: VersionedCodec, value: object, *, key: bytes, is_cached: bool = False) -> None:
        """An entry that is not `is_cached` in an attribute is only remembered, in case this call caches it."""
        if self._reads_left > 0 and self._bytes_left > 0 and is_mutable(value):
            snapshot = codec.snapshot(value)
            read = _Read(value, snapshot, is_reported=is_cached)
            self._reads.setdefault(codec, {}).setdefault(key, []).append(read)
            self._reads_left -= 1
            self._bytes_left -= len(snapshot or b"")

    def discard(self, codec: VersionedCodec, keys: Iterable[bytes]) -> None:
        """Stop watching entries that the call has put or removed."""
        if reads := self._reads.get(codec):
            for key in keys:
                reads.pop(key, None)

    def discard_all(self, codec: VersionedCodec) -> None:
        """Stop watching a map that the call has cleared."""
        self._reads.pop(codec, None)

    def entries(self) -> list[Entry]:
        return [
            (codec, key, read.value)
            for codec, by_key in self._reads.items()
            for key, reads in by_key.items()
            for read in reads
        ]

    def clear(self) -> None:
        self._reads.clear()

    def mutated(self) -> list[str]:
        """The names of the maps whose cached entries differ from their snapshots."""
        maps: list[str] = []
        for codec, by_key in self._reads.items():
            reported = (read for reads in by_key.values() for read in reads if read.is_reported)
            if any(codec.snapshot(read.value) != read.snapshot for read in reported):
                maps.append(codec.state)
        return maps
