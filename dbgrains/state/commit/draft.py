"""Draft: a transaction's uncommitted version of one state value.

The transaction mutates the live object. A private copy would silently drop a change made through a reference that was
taken before the block. Instead, the draft encodes a snapshot when the transaction first uses the value:

* If other code reads the value during the transaction, it gets a copy decoded from the snapshot (`detach`).
* A rollback detaches in the same way, and drops the draft.
* A commit is a `save(draft.value)`, which replaces the value once the write is known to be applied.

So `ValueInMemory` always holds what the code outside the transaction may see.
"""

from typing import Final, NamedTuple

from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.state.commit.changes import Changes, changes_for
from dbgrains.state.commit.value_in_memory import SaveKind, ValueInMemory, ValueSave
from dbgrains.state.commit.writer import StateWriter
from dbgrains.state.encoding.value_encoding import Encoded
from dbgrains.state.tracking.held_parts import restart_if_grain_holds_part
from dbgrains.state.tracking.object_graph import is_mutable
from dbgrains.state.tracking.stale_reads import check_may_replace
from dbgrains.state.tracking.transactions import (
    adopt_equal,
    authors_of,
    begin_draft,
    end_draft,
    record_assignment,
    record_read,
)
from dbgrains.state.tracking.value_uses import hand_out

_EXACT: Final = (int, str, bool)
"""Two values of one of these types have the same bytes if they are equal. That is not so for 0.0 and -0.0."""


class _Cleared(NamedTuple):
    """The default that `clear()` has assigned, and its snapshot at that time."""

    default: object
    snapshot: bytes | None


class CheckedDraft[T](NamedTuple):
    """A draft's value that can be stored, and what it takes to return to it."""

    value: T
    snapshot: bytes | None
    """Reveals a later mutation. None for an immutable value."""
    encoded: Encoded
    is_assigned: bool
    cleared: _Cleared | None


class Draft[T]:
    """One state value as an open transaction sees it. `value` starts as the live object, `memory.current`, which the
    transaction mutates directly. A *snapshot* is an object's encoded form: it reveals mutations, and can undo them.
    A *plain save* is a `save()` outside the transaction, such as one by a concurrent call of a reentrant grain.
    """

    def __init__(self, writer: StateWriter, memory: ValueInMemory[T], turn: Turn | None = None) -> None:
        """`turn` is that of the transaction, if the running code has another."""
        self._writer, self.memory, self._turn = writer, memory, turn
        self._is_mutable = is_mutable(memory.current)
        self._snapshot = begin_draft(memory, turn) if self._is_mutable else None
        self._authors = authors_of(memory)
        self.value = self._original = memory.current
        self.is_read = False
        """True once the transaction has read `.value`."""
        self._changes_at_start = memory.history.changes
        self._is_assigned = False
        """True after an assignment or a `save()`. The commit then stores the value even if it equals the default."""
        self._cleared: _Cleared | None = None
        self._checked: CheckedDraft[T] | None = None
        """The value at the last savepoint. None if no call of the group has changed it."""
        # Suppose that another call has appended to this list, and its `save()` is still waiting. Our commit includes
        # that item, so the save stays valid. Any other waiting save was computed without our changes, and would undo
        # the commit. Record the valid ones now, so that `_committed` can reject the others.
        self._included_saves = {
            save for save in writer.waiting_saves(memory) if save.kind is SaveKind.MUTATION and not save.is_replaced
        }
        """Plain saves that wait for the write lock, and whose mutations are already part of `value`."""
        self._included_save_later = memory.history.last_requested
        """The latest `save_later` whose changes are part of `value`."""
        self._commit_save: ValueSave[T] | None = None
        """The save that commits the draft."""
        self._latest: tuple[bytes | None, object] | None = self._snapshot, None
        """The last snapshot of `value`, and its decoded copy if there is one. None after a rollback to a copy."""
        self.is_write_applied = False
        """True once the write is acknowledged. A cancellation can still follow, and must not roll the value back."""
        memory.draft = self

    def start_from(self, snapshot: bytes | None) -> None:
        """Count the mutations since this earlier snapshot of the same object as those of the transaction."""
        self._snapshot, self._latest = snapshot, (snapshot, None)

    def assign(self, value: T) -> None:
        if not self.is_read:
            check_may_replace(self.memory)
        self.value, self._is_assigned = value, True
        if value is not self._original:
            record_assignment(self.memory)

    def clear(self, default: T) -> None:
        self.assign(default)
        self._cleared = _Cleared(default, self.memory.snapshot(default))

    @property
    def has_live_object(self) -> bool:
        return self._is_mutable and self.memory.current is self._original

    def detach(self) -> None:
        """Give the code outside the transaction its own object, as the value was before the transaction."""
        if self.has_live_object:
            self.memory.roll_back_to(self._snapshot)

    def is_changed_since(self, snapshot: bytes | None) -> bool:
        """True if `value` differs from `snapshot`, or for None from the value before the transaction."""
        return self._differs(self.value) if snapshot is None else self.memory.snapshot(self.value) != snapshot

    def _differs(self, value: T) -> bool:
        """True if `value` may differ from the value before the transaction."""
        before = self._snapshot
        if not self._is_mutable:
            if value is self._original:
                return False
            if type(value) is type(self._original) and type(value) in _EXACT:
                return value != self._original
            before = self.memory.snapshot(self._original)
        return before is None or self.memory.snapshot(value) != before

    def prepare_commit(self) -> Changes | None:
        """Return the write that commits this value, or None if it needs none. Raises as `save()` does."""
        memory = self.memory
        snapshot = memory.snapshot(self.value) if is_mutable(self.value) else None
        is_changed = (
            self._differs(self.value) if snapshot is None or not self._is_mutable else snapshot != self._snapshot
        )
        if not (is_changed or self._is_assigned):
            self._latest = snapshot, None
            return None
        encoded = self._encode(snapshot)
        self._latest = snapshot, encoded.copy
        # Assigning an equal value still needs a write if that value is not stored yet, as with a default.
        if not is_changed and memory.is_stored(encoded.payload):
            return None
        save = self._commit_save = memory.new_save(self.value)
        save.snapshot, save.authors, save.is_commit = snapshot, self._authors, True
        save.is_conflicting = memory.history.last_requested > self._included_save_later
        changes = changes_for(save, encoded)
        changes.on_saved(self._committed)
        return changes

    def reopen(self) -> None:
        """Undo `prepare_commit`, whose write will never be sent."""
        self._commit_save = None

    def _encode(self, snapshot: bytes | None) -> Encoded:
        """Check and encode the value. `snapshot` is that of a mutable one."""
        if self._cleared is not None:
            return self._encode_after_clear(self._cleared)
        last = self._checked
        if last is not None and last.cleared is None and snapshot is not None and snapshot == last.snapshot:
            return last.encoded
        return self.memory.encode(self.value, snapshot)

    def _encode_after_clear(self, cleared: _Cleared) -> Encoded:
        """Encode the value of a transaction that has called `clear()`, and may have changed the value since."""
        memory = self.memory
        is_still_default = cleared.default is self.value and cleared.snapshot == memory.snapshot(self.value)
        if is_still_default:
            return memory.encode_default(self.value)  # this usually deletes the stored value
        return memory.encode(self.value, keeps_unknown_fields=False)  # `clear()` discards a newer class's fields too

    def _committed(self) -> None:
        """Reject the plain saves that were computed from the old value: they would undo the commit."""
        self.is_write_applied = True
        if self.memory.draft is self:  # other calls may run before `close`, and must not detach from a committed value
            self.memory.draft = None
        self.memory.invalidate_reads()
        for save in self._writer.waiting_saves(self.memory):
            if save not in self._included_saves and save is not self._commit_save:
                save.is_conflicting = True

    def roll_back(self) -> None:
        """Undo the transaction's mutations of the live object. An object that it has assigned is simply dropped."""
        if self._differs(self._original):
            self.detach()
        self._drop_original()
        if self._commit_save is not None:  # if its write turns out to be applied, `apply_save` restores the value
            self._commit_save.is_rolled_back = True
        self._latest = (self._snapshot, None) if self.memory.current is self._original else None
        self.value = self._original = self.memory.current
        self._is_assigned, self._cleared, self._checked, self._commit_save = False, None, None, None

    def close(self) -> None:
        """End the transaction. Unless it has committed, call `roll_back` first."""
        memory = self.memory
        memory.draft = None
        if self._commit_save is None and memory.current is self._original and self.value is not self._original:
            adopt_equal(memory, self.value)  # it needs no write, but the method may go on to mutate it
        elif self._commit_save is None and self._is_mutable:
            self._drop_original()
        turn = CURRENT_TURN.get()
        goes_on = turn is not None and not (memory.session.is_transactional and turn.mode is TurnMode.EXCLUSIVE)
        if memory.current is self.value and self._latest is not None:
            if self._latest[0] is not None:
                end_draft(memory, self._turn, *self._latest)
            elif goes_on:
                hand_out(memory)
        if goes_on:
            record_read(memory, self._changes_at_start, is_read=self.is_read, is_written=self.is_write_applied)

    def _drop_original(self) -> None:
        """Call this if the transaction will not store its first object, which `detach` may have replaced."""
        if self._is_mutable and self.memory.current is not self._original:
            restart_if_grain_holds_part(self.memory, [self._original])

    # --- for `tracking/separation` ---------------------------------------------------------------------------------

    @property
    def is_changed(self) -> bool:
        return self._is_assigned or self._differs(self.value)

    @property
    def has_original_root(self) -> bool:
        return self.value is self._original

    @property
    def references(self) -> list[object]:
        """The objects that this draft refers to, starting with its value."""
        checked, cleared = self._checked, self._cleared
        return [self.value, self._original, checked and checked.value, cleared and cleared.default]

    def replace_by_equal(self, value: T) -> None:
        if value is not self.value:
            snapshot = self.memory.snapshot(value)  # the copy of a set may have another order
            if self._checked is not None and self._checked.snapshot == self.memory.snapshot(self.value):
                encoded = self._checked.encoded._replace(copy=None)
                self._checked = self._checked._replace(value=value, snapshot=snapshot, encoded=encoded)
            self.value, self._latest = value, (snapshot, None)

    # --- savepoints, for a transaction that several calls share -------------------------------------------

    def check(self) -> CheckedDraft[T] | None:
        """Check the value as a commit would. Returns None if it is unchanged since the last savepoint."""
        snapshot = self.memory.snapshot(self.value) if is_mutable(self.value) else None
        if (earlier := self._checked) is not None:
            is_same = self.value is earlier.value and snapshot == earlier.snapshot and self._cleared is earlier.cleared
        else:
            is_still_snapshot = snapshot is not None and snapshot == self._snapshot
            is_same = not self._is_assigned and (is_still_snapshot or not self._differs(self.value))
        if is_same:
            return None
        return CheckedDraft(self.value, snapshot, self._encode(snapshot), self._is_assigned, self._cleared)

    def set_savepoint(self, checked: CheckedDraft[T]) -> None:
        self._checked = checked

    def return_to_savepoint(self) -> None:
        if (checked := self._checked) is None:
            self.roll_back()
            return
        self.value, self._is_assigned, self._cleared = checked.value, checked.is_assigned, checked.cleared
        if is_mutable(checked.value) and self.memory.snapshot(checked.value) != checked.snapshot:
            self.detach()  # the mutated object may be the live one
            restart_if_grain_holds_part(self.memory, [checked.value])
            self.value = self.memory.copy_of_snapshot(checked.snapshot)
            self._checked = checked._replace(value=self.value, snapshot=self.memory.snapshot(self.value))
