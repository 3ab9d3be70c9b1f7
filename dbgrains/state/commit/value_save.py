"""ValueSave: the record of one save of a state value.

It is a struct because each write creates one, and a struct is smaller and faster to create than a dataclass.
"""

from collections.abc import Mapping
from enum import Enum, auto

from dbgrains.state.tracking.value_watch import TrackedSave
lazy from dbgrains.state.commit.value_in_memory import ValueInMemory


class SaveKind(Enum):
    """How the saved object relates to the object that the grain sees."""

    MUTATION = auto()
    """`items.value.append(x)`, then `items.save()`. Other calls already see `x`, and their saves include it."""
    REPLACEMENT = auto()
    """`count.save(5)`, or the commit of a transaction. Other calls see 5 only once the write is applied."""
    SAME_VALUE = auto()
    """`count.save(0)` while the value is 0. It is the same object, but no later save includes this assignment."""


class ValueSave[T](TrackedSave, eq=False):
    """One save of a value, from the `save` call until its outcome is known."""

    of: "ValueInMemory[T]"
    value: T
    kind: SaveKind
    number: int
    replacements_at_start: int
    changes_at_start: int
    payload: bytes | None = None
    """The bytes to write. None deletes the stored value."""
    index: Mapping[str, bytes | None] = {}
    """The value's key by index name. Empty if the state has no index."""
    is_conflicting: bool = False
    """True if a transaction or a `save_later` changed the value after it was read. Writing it would undo that."""
    is_rolled_back: bool = False
    """True if its transaction failed after the write was sent. The grain then sees the value from before it."""
    stays_pending: bool = False
    """True if another write only includes this value, whose `save_later` still covers later changes."""

    @property
    def is_overtaken(self) -> bool:
        """True if a save that started later, and so includes this mutation, was applied while this one waited."""
        return self.kind is SaveKind.MUTATION and self.number < self.of.history.last_applied

    @property
    def is_stale(self) -> bool:
        """True if it would undo a change that its call has not read."""
        if self.reader is None or self.is_overtaken:
            return False
        history = self.of.history
        if self.kind is SaveKind.MUTATION:  # its object had all earlier changes, but not those that were being written
            return history.last_replaced > self.changes_at_start
        return self.reader.is_older_than(history.changes)

    @property
    def is_in_place(self) -> bool:
        """True if it writes the current object, which other calls may see and save too."""
        return self.kind is not SaveKind.REPLACEMENT

    @property
    def is_replaced(self) -> bool:
        """True if another save or a rollback has replaced the value's object since this save started."""
        return self.of.history.replacements != self.replacements_at_start

    @property
    def will_replace(self) -> bool:
        """True if the value gets another object once this save is applied."""
        is_applied = self.number <= self.of.history.last_applied
        return not is_applied and (self.is_rolled_back or self.kind is SaveKind.REPLACEMENT or self.is_replaced)

    def failed(self) -> None:
        """Record that the write was rejected or got no reply."""
        history = self.of.history
        history.last_failed = max(history.last_failed, self.number)
