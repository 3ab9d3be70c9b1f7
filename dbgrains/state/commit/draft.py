"""Draft: a transaction's uncommitted version of one state value.

The transaction mutates the live object. A private copy would silently drop a change made through a reference that was
taken before the block. Instead, the draft encodes a snapshot when the transaction first uses the value:

* If other code reads the value during the transaction, it gets a copy decoded from the snapshot (`detach`).
* A rollback detaches in the same way, and drops the draft.
* A commit is a `save(draft.value)`, which replaces the value once the write is known to be applied.

So `ValueInMemory` always holds what the code outside the transaction may see.
"""

from __future__ import annotations

from typing import Any, Final, Generic, TypeVar

from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.sharing import shares_objects
from dbgrains.state.commit.value_in_memory import ValueInMemory, is_mutable
from dbgrains.state.commit.value_save import SaveKind, ValueSave

T = TypeVar("T")

_EXACT: Final = (int, str, bool)
"""Two values of one of these types have the same bytes if they are equal. That is not so for 0.0 and -0.0."""


class Draft(Generic[T]):
    """The value as one transaction sees it."""

    def __init__(self, of: ValueInMemory[T]) -> None:
        self._of = of
        self.value = self._original = of.current
        self._is_mutable = is_mutable(self.value)
        self._snapshot = of.snapshot(self.value) if self._is_mutable else None
        self._is_assigned = False
        """True after an assignment or a `save()`. The commit then stores the value even if it equals the default."""
        self._cleared: tuple[T, bytes | None] | None = None
        """After `clear()`: the default, and its snapshot."""
        self._included = {
            save for save in self._waiting_saves() if save.kind is SaveKind.MUTATION and not save.is_replaced
        }
        """Plain saves that wait for the write lock, and whose mutations are already part of `value`."""
        self._requested_before = of.history.last_requested
        """The latest `save_later` whose changes are part of `value`."""
        self._save: ValueSave[T] | None = None
        """The save that commits the draft."""
        self._is_applied = False
        """True once the write is acknowledged. A cancellation can still follow, and must not roll the value back."""
        of.draft = self

    def assign(self, value: T) -> None:
        self.value, self._is_assigned = value, True

    def clear(self, default: T) -> None:
        self.assign(default)
        self._cleared = default, self._of.snapshot(default)

    def detach(self) -> None:
        """Give the code outside the transaction its own object, as the value was before the transaction."""
        if self._of.current is self._original and self._is_mutable:
            self._of.roll_back_to(self._snapshot)

    def _differs(self, value: T) -> bool:
        """True if `value` may differ from the value before the transaction."""
        before = self._snapshot
        if not self._is_mutable:
            if value is self._original:
                return False
            if type(value) is type(self._original) and type(value) in _EXACT:
                return value != self._original
            before = self._of.snapshot(self._original)
        return before is None or self._of.snapshot(value) != before

    def changes(self) -> Changes | None:
        """Return the write that commits this value, or None if it needs none. Raises as `save()` does."""
        of = self._of
        is_changed = self._differs(self.value)
        if not (is_changed or self._is_assigned):
            return None
        if self._cleared is not None and self._cleared[0] is self.value and self._cleared[1] == of.snapshot(self.value):
            encoded = of.encode_default(self.value)
        else:
            encoded = of.encode(self.value, keeps_unknown_fields=self._cleared is None)
        if not is_changed and of.is_stored(encoded.payload):
            return None
        if is_mutable(self.value) and shares_objects(self.value, self._other_values()):
            self.value = encoded.copy
        self._save = of.new_save(self.value)
        changes = of.changes(self._save, encoded)
        changes.on_saved(self._committed)
        return changes

    def _other_values(self) -> list[object]:
        """The other mutable values that the transaction has used."""
        drafts = [other.draft for other in self._of.session.values if other is not self._of]
        return [draft.value for draft in drafts if draft is not None and is_mutable(draft.value)]

    def _committed(self) -> None:
        """Reject the plain saves that were computed from the old value: they would undo the commit."""
        self._is_applied = True
        self._of.invalidate_reads()
        if self._of.history.last_requested > self._requested_before:
            self._of.report_overwritten_changes()
        for save in self._waiting_saves():
            if save not in self._included and save is not self._save:
                save.is_conflicting = True

    def _waiting_saves(self) -> list[ValueSave[Any]]:
        of = self._of
        return [save for changes in of.session.open_changes or () for save in changes.saves if save.of is of]

    def close(self, *, is_committed: bool) -> None:
        """End the transaction's use of the value."""
        of = self._of
        of.draft = None
        if is_committed or self._is_applied:
            if self._save is None and of.current is self._original and not of.is_held_by_other_state(self.value):
                of.current = self.value  # an equal object may have been assigned
            if of.current is self.value:
                of.record_use(self.value)
            return
        if self._differs(self._original):
            self.detach()
        if self._save is not None:
            self._save.is_rolled_back = True
