"""Copies: the map entries and list items that one call has got as copies, so that their mutations are not stored.

The call fails if it mutates one, and then neither stores nor returns it. Returning is allowed, because a method may
blank a password in its reply. `commit/tracked_objects` has the live entries of a transaction instead.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from dbgrains.core.activation.turns.turn import Turn
from dbgrains.errors import StateError
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.state.tracking.object_graph import has_submessages, is_frozen, is_mutable, parts_in, referenced_parts

EVICTION_BYTES: Final = 1_000_000
"""The size of the tracked entries at which the first ones are dropped."""


_ENTRY_BYTES: Final = 500
"""The approximate memory of a tracked entry besides its data."""


_ENTRY_ADVICE: Final = (
    "an entry of {state} of {grain}, but neither put nor returned it, so that change is not stored. Call `put` after "
    "the change. If it must not be stored, mutate a copy, or mark the method @readonly"
)
_ITEM_ADVICE: Final = (
    "an item of {state} of {grain}, but a StateList is append-only, so that change is not stored. Mutate a copy, or "
    "use a StateMap or a State(list[...]) for items that change"
)


@dataclass(slots=True)
class Tracked[T]:
    value: T
    snapshot: bytes | None
    stored: bytes | None = None
    """The stored bytes, if they have fields that this version of the class lacks."""

    @property
    def size(self) -> int:
        return len(self.snapshot or b"") + _ENTRY_BYTES

    def is_held(self, codec: VersionedCodec) -> bool:
        """True if the application may still reach the object, or a part of it."""
        return has_submessages(codec.node) or bool(referenced_parts(codec.node, [self.value]).held)


def can_change(value: object) -> bool:
    return is_mutable(value) and not is_frozen(value)


@dataclass(slots=True)
class _Copy:
    codec: VersionedCodec
    """Identifies the map or the list."""
    key: bytes | None
    """None for an item of a list."""
    tracked: Tracked[object]

    @property
    def is_mutated(self) -> bool:
        return self.codec.snapshot(self.tracked.value) != self.tracked.snapshot


class Copies:
    def __init__(self) -> None:
        self._by_id: dict[int, _Copy] = {}
        self._ids_by_key: dict[tuple[VersionedCodec, bytes | None], set[int]] = {}
        self._bytes_until_eviction = EVICTION_BYTES

    def add(self, codec: VersionedCodec, key: bytes | None, value: object, snapshot: bytes | None = None) -> None:
        if id(value) in self._by_id or not can_change(value):
            return
        if self._bytes_until_eviction <= 0:
            self._evict()
        tracked = Tracked(value, snapshot or codec.snapshot(value))
        self._by_id[id(value)] = _Copy(codec, key, tracked)
        self._ids_by_key.setdefault((codec, key), set()).add(id(value))
        self._bytes_until_eviction -= tracked.size

    def record_put(self, codec: VersionedCodec, key: bytes, value: object) -> None:
        """The call has stored `value`, which replaces its copies of that key. A later mutation needs another `put`."""
        is_copy = self.discard(id(value))
        self.discard_keys(codec, [key])
        if is_copy:
            self.add(codec, key, value)

    def discard(self, value_id: int) -> bool:
        """Stop watching an object, and return whether it was watched."""
        if (copy := self._by_id.pop(value_id, None)) is None:
            return False
        ids = self._ids_by_key[copy.codec, copy.key]
        ids.remove(value_id)
        if not ids:
            del self._ids_by_key[copy.codec, copy.key]
        return True

    def discard_keys(self, codec: VersionedCodec, keys: Iterable[bytes]) -> None:
        """Stop watching the entries that the call has replaced or removed."""
        for key in keys:
            for value_id in self._ids_by_key.pop((codec, key), ()):
                del self._by_id[value_id]

    def discard_all(self, codec: VersionedCodec) -> None:
        """Stop watching a map or a list that the call has cleared."""
        for value_id in [value_id for value_id, copy in self._by_id.items() if copy.codec is codec]:
            self.discard(value_id)

    def _evict(self) -> None:
        """Drop the unchanged copies that the call can no longer reach, so that a scan needs bounded memory."""
        for value_id, copy in list(self._by_id.items()):
            if not (copy.tracked.is_held(copy.codec) or copy.is_mutated):
                self.discard(value_id)
        self._bytes_until_eviction = max(EVICTION_BYTES, sum(copy.tracked.size for copy in self._by_id.values()))

    def check(self, turn: Turn, result: object) -> None:
        """Raise StateError for a mutated copy that is not a part of the call's `result`."""
        if mutated := [copy for copy in self._by_id.values() if copy.is_mutated]:
            returned = parts_in(result)
            for copy in mutated:
                if id(copy.tracked.value) not in returned:
                    advice = _ITEM_ADVICE if copy.key is None else _ENTRY_ADVICE
                    grain = turn.cell.cluster_identity
                    raise StateError(f"{turn.method} mutated {advice.format(state=copy.codec.state, grain=grain)}")
