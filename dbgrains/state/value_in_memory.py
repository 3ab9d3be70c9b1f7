"""ValueInMemory: the in-memory side of a state value, and how plain saves and rollbacks change it.

`State` and `RedisGrainState` follow these rules:

* A save writes the value as it is when `save` is called. Mutations during the write stay in memory for the next save.
* `save(other)` makes `other` the value only once the write is applied.
* After a failed save, the method still sees its changes. Before the next turn the value is rolled back to the stored
  one, unless a later save that includes the same mutation is in flight or has succeeded.
* Fields that only newer versions of the value's class have stay stored.
* If a write in doubt turns out to be applied, it is treated as a successful save from then on.

Saves are numbered in the order of their `save` calls. A save is *in place* if it writes the current object with its
mutations, so a later in-place save includes the mutations of an earlier one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Generic, Protocol, TypeVar

T = TypeVar("T")

UNCHANGED: Final[Any] = object()
"""The default argument of `save`: the current value, with its mutations."""


class StoredCodec(Protocol):
    """The part of a codec that preserves unknown fields."""

    def with_unknown_fields(self, payload: bytes, stored: bytes) -> bytes | None: ...


class ValueInMemory(Generic[T]):
    """A value and its stored bytes. Subclasses decode the bytes."""

    _value: T
    name: str
    """Class and attribute of the state, for messages."""

    def __init__(self) -> None:
        self._stored: bytes | None = None
        self._save_count = 0
        """The number of the latest save."""
        self._last = 0
        """The number of the latest save whose changes are not rolled back."""
        self._known_object: T = UNCHANGED
        """The value's object at the last save or replacement. If it is now another one, the grain has assigned that."""
        self._failed = 0
        """The number of the latest failed save whose changes may still be in the value; otherwise 0."""
        self._saved = 0
        """The number of the latest applied save."""
        self.replacements = 0
        """Counts the replacements of the value's object, except the grain's own assignments."""
        self._rollbacks = 0
        """Counts the rollbacks in which the value has lost its unsaved changes."""
        self._rolled_back_to = 0
        """The number of the save to which the value was last rolled back."""
        self._has_unknown_fields: bool | None = None
        """True if the stored bytes have fields that this version of the class lacks. None if not checked yet."""

    def _decoded(self, payload: bytes | None) -> T:
        raise NotImplementedError

    @property
    def needs_rollback(self) -> bool:
        """True if the latest save has failed."""
        return self._failed > 0 and self._failed >= self._last

    def show(self, payload: bytes | None) -> None:
        """Set the value from its stored bytes."""
        self._replace(self._decoded(payload))
        self._stored = payload
        self._has_unknown_fields = None
        self._failed = 0

    def roll_back(self, waiting: Iterable[ValueSave[Any]] = ()) -> None:
        """Restore the stored value, if the latest save has failed.

        If only an earlier save has failed, a concurrent call may be writing the value with all mutations, and later
        calls must continue from that. For the same reason the mutations of `waiting`, the saves of open blocks, are
        preserved.
        """
        if not self.needs_rollback:
            return
        own = [save for save in waiting if save.of is self and save.is_in_place]
        kept = [save for save in own if not save.is_replaced and save.number > self._saved]
        self.show(self._stored)
        self._rollbacks += 1
        self._rolled_back_to = self._saved
        if kept:
            newest = max(kept, key=lambda save: save.number)
            self._value = self._known_object = self._decoded(newest.payload)
            self._last = self._rolled_back_to = newest.number  # if it fails too, roll back again
            for save in kept:
                save._replacements_before = self.replacements

    def _with_unknown_fields(self, payload: bytes, codec: StoredCodec) -> bytes:
        """Add the stored fields that this version of the class lacks to `payload`."""
        if self._stored is None or self._has_unknown_fields is False:
            return payload
        complete = codec.with_unknown_fields(payload, self._stored)
        self._has_unknown_fields = complete is not None
        return payload if complete is None else complete

    def _replace(self, value: T) -> None:
        self._value = self._known_object = value
        self.replacements += 1


class ValueSave(Generic[T]):
    """One save of a value, from the `save` call until its outcome is known."""

    __slots__ = (
        "_given",
        "_replacements_before",
        "index",
        "is_assignment",
        "is_conflicting",
        "is_rolled_back",
        "number",
        "of",
        "payload",
        "storage_key",
    )

    def __init__(self, of: ValueInMemory[T], given: T = UNCHANGED) -> None:
        """`given` becomes the value after the write, unless the save is in place."""
        of._save_count += 1
        of._last, of._known_object = of._save_count, of._value
        self.of = of
        self._given = given
        self.number = of._save_count
        self._replacements_before = of.replacements
        self.payload: bytes | None = None
        """The bytes to write. None deletes the stored value."""
        self.is_assignment = False
        """True for `save(0)` when the value is already 0. It is the same object, but an assignment, not a mutation."""
        self.is_conflicting = False
        """True if a transaction changed the value while this save waited. Writing it would undo that change."""
        self.is_rolled_back = False
        """True if its transaction failed after the write was sent. The grain then sees the value from before it."""
        self.storage_key = ""
        self.index: dict[str, bytes | None] = {}
        """The value's key by index name. Empty if the state has no index."""

    def is_part_of(self, number: int) -> bool:
        """True if the save with this number started later, and includes this save's mutation."""
        return self.is_in_place and not self.is_assignment and self.number < number

    @property
    def is_overtaken(self) -> bool:
        """True if a later save with this mutation was applied while this one waited for its block."""
        return self.is_part_of(self.of._saved)

    @property
    def is_in_place(self) -> bool:
        """True if it writes the current object, which other calls may see and save too."""
        return self._given is UNCHANGED

    @property
    def is_replaced(self) -> bool:
        """True if another save or a rollback has replaced the value's object since this save started."""
        return self.of.replacements != self._replacements_before

    @property
    def replacements(self) -> int:
        return self.of.replacements

    def replace_result(self, value: T) -> None:
        self._given = value

    def saved(self) -> None:
        """Update the value: the write was applied."""
        of = self.of
        of._stored, of._saved = self.payload, self.number
        if self._given is not UNCHANGED and not self.is_rolled_back:  # the method may have mutated a rolled-back object
            of._replace(self._given)
        elif self.is_replaced or self.is_rolled_back:
            of._replace(of._decoded(self.payload))
        if self.number >= of._failed:
            of._failed = 0

    def failed(self) -> None:
        """Record that the write was rejected or got no reply."""
        self.of._failed = max(self.of._failed, self.number)
