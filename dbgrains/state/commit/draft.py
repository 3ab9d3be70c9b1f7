"""Draft: a transaction's uncommitted version of one state value.

The transaction mutates the live object. A private copy would silently drop a change made through a reference that was
taken before the block. Instead, the draft encodes a snapshot when the transaction first uses the value:

* If other code reads the value during the transaction, it gets a copy decoded from the snapshot (`detach`).
* A rollback detaches in the same way, and drops the draft.
* A commit is a `save(draft.value)`, which replaces the value once the write is known to be applied.

So `ValueInMemory` always holds what the code outside the transaction may see.
"""

from __future__ import annotations

from collections.abc import Collection, Set
from typing import Any, Final, Generic, NamedTuple, TypeVar

from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.object_graph import ObjectGraph
from dbgrains.state.commit.part_copies import replace_parts
from dbgrains.state.commit.value_in_memory import Encoded, KnownLinks, ValueInMemory, is_mutable
from dbgrains.state.commit.value_save import SaveKind, ValueSave

T = TypeVar("T")

_EXACT: Final = (int, str, bool)
"""Two values of one of these types have the same bytes if they are equal. That is not so for 0.0 and -0.0."""

_LINKS_KEPT_FROM_BYTES: Final = 1_000
"""A smaller value is examined again by each transaction, which takes microseconds, and keeps an idle grain small."""


def unshare(drafts: Collection[Draft[Any]], list_items: Collection[object] = ()) -> None:
    """Replace each mutable object that two values share by a copy, in one of the two.

    After `archive.value.items = cart.value`, mutating the cart would change the archive too, but only in memory. That
    also holds if the assignment has replaced an equal list, so that there was nothing to write or to roll back. So this
    runs whenever a transaction, or a call in a group, is over. `drafts` are all that it has used, and
    `list_items` the lists' own objects that it has read.
    """
    holders_min = 1 if list_items else 2
    if len(drafts) < holders_min:
        return
    mutable = [draft for draft in drafts if is_mutable(draft.value)]
    if len(mutable) < holders_min or all(draft.has_same_objects for draft in mutable):
        return
    # A method may still hold the values that it has read, and the parts that it has assigned from. So those stay.
    in_order = [draft for draft in mutable if not draft.is_target]
    in_order += [draft for draft in reversed(mutable) if draft.is_target]
    roots = {id(draft.value): draft for draft in reversed(in_order) if draft.has_original_root}
    taken = ObjectGraph(list_items).mutable if list_items else {}
    for draft in in_order:
        if id(draft.value) in taken or roots.get(id(draft.value), draft) is not draft:
            draft.undo_equal_assignment()
        graph = ObjectGraph([draft.value])
        shared = graph.mutable.keys() & taken.keys()
        shared.update(root for root, owner in roots.items() if owner is not draft and root in graph.mutable)
        if shared:
            draft.copy_parts(shared)
            graph = ObjectGraph([draft.value])
        draft.record_objects(graph)
        if draft is not in_order[-1]:
            taken |= graph.mutable


class _Cleared(NamedTuple):
    """The default that `clear()` has assigned, and its snapshot at that time."""

    default: object
    snapshot: bytes | None


class CheckedDraft(NamedTuple, Generic[T]):
    """A draft's value that can be stored, and what it takes to return to it."""

    value: T
    packed: bytes | None
    """Reveals a later mutation. None for an immutable value."""
    encoded: Encoded
    is_assigned: bool
    cleared: _Cleared | None


class Draft(Generic[T]):
    """One state value as an open transaction sees it. `value` starts as the live object, `memory.current`, which the
    transaction mutates directly. A *snapshot* is an object's encoded form: it reveals mutations, and can undo them.
    A *plain save* is a `save()` outside the transaction, such as one by a concurrent call of a reentrant grain.
    """

    def __init__(self, memory: ValueInMemory[T]) -> None:
        self._memory = memory
        self.value = self._original = memory.current
        self._is_mutable = is_mutable(self.value)
        self._snapshot = memory.snapshot_for_transaction() if self._is_mutable else None
        self._is_assigned = False
        """True after an assignment or a `save()`. The commit then stores the value even if it equals the default."""
        self._cleared: _Cleared | None = None
        self._checked: CheckedDraft[T] | None = None
        """The value at the last savepoint. None if no call of the group has changed it."""
        # Suppose that another call has appended to this list, and its `save()` is still waiting. Our commit includes
        # that item, so the save stays valid. Any other waiting save was computed without our changes, and would undo
        # the commit. Record the valid ones now, so that `_committed` can reject the others.
        self._included_saves = {
            save for save in memory.waiting_saves() if save.kind is SaveKind.MUTATION and not save.is_replaced
        }
        """Plain saves that wait for the write lock, and whose mutations are already part of `value`."""
        self._included_save_later = memory.history.last_requested
        """The latest `save_later` whose changes are part of `value`."""
        self._commit_save: ValueSave[T] | None = None
        """The save that commits the draft."""
        self._next_snapshot: bytes | None = None
        """The committed bytes, if they are also the snapshot of `value`."""
        self.is_write_applied = False
        """True once the write is acknowledged. A cancellation can still follow, and must not roll the value back."""
        memory.draft = self

    def assign(self, value: T) -> None:
        self.value, self._is_assigned = value, True

    def clear(self, default: T) -> None:
        self.assign(default)
        self._cleared = _Cleared(default, self._memory.snapshot(default))

    def detach(self) -> None:
        """Give the code outside the transaction its own object, as the value was before the transaction."""
        if self._memory.current is self._original and self._is_mutable:
            self._memory.roll_back_to(self._snapshot)

    def is_changed_since(self, snapshot: bytes | None) -> bool:
        """True if `value` differs from `snapshot`, or for None from the value before the transaction."""
        return self._differs(self.value) if snapshot is None else self._memory.snapshot(self.value) != snapshot

    def _differs(self, value: T) -> bool:
        """True if `value` may differ from the value before the transaction."""
        before = self._snapshot
        if not self._is_mutable:
            if value is self._original:
                return False
            if type(value) is type(self._original) and type(value) in _EXACT:
                return value != self._original
            before = self._memory.snapshot(self._original)
        return before is None or self._memory.snapshot(value) != before

    def prepare_commit(self) -> Changes | None:
        """Return the write that commits this value, or None if it needs none. Raises as `save()` does."""
        memory = self._memory
        # A snapshot is usually the same as the stored bytes. Then one encoding both reveals a change and stores it.
        packed = memory.pack(self.value) if self._snapshot is not None and memory.is_stored(self._snapshot) else None
        is_changed = packed != self._snapshot
        if packed is None or (is_changed and not memory.history.last_applied):  # older code may have stored them
            is_changed = self._differs(self.value)
        if not (is_changed or self._is_assigned):
            return None
        encoded = self._encode(packed)
        # Assigning an equal value still needs a write if that value is not stored yet, as with a default.
        if not is_changed and memory.is_stored(encoded.payload):
            return None
        self._next_snapshot = packed if packed is not None and memory.codec.stores_snapshots else None
        self._commit_save = memory.new_save(self.value)
        self._commit_save.is_conflicting = memory.history.last_requested > self._included_save_later
        changes = memory.changes(self._commit_save, encoded)
        changes.on_saved(self._committed)
        return changes

    def _encode(self, packed: bytes | None) -> Encoded:
        """Check and encode the value. `packed` is its `pack`, if the caller has that."""
        if self._cleared is not None:
            return self._encode_after_clear(self._cleared)
        if (
            (last := self._checked) is not None
            and last.cleared is None
            and packed is not None
            and packed == last.packed
        ):
            return last.encoded
        # The stored value may have fields that a newer version of the class wrote, which must survive.
        return self._memory.encode(self.value, keeps_unknown_fields=True, packed=packed)

    def _encode_after_clear(self, cleared: _Cleared) -> Encoded:
        """Encode the value of a transaction that has called `clear()`, and may have changed the value since."""
        memory = self._memory
        is_still_default = cleared.default is self.value and cleared.snapshot == memory.snapshot(self.value)
        if is_still_default:
            return memory.encode_default(self.value)  # this usually deletes the stored value
        return memory.encode(self.value, keeps_unknown_fields=False)  # `clear()` discards a newer class's fields too

    def _committed(self) -> None:
        """Reject the plain saves that were computed from the old value: they would undo the commit."""
        self.is_write_applied = True
        if self._memory.draft is self:  # other calls may run before `close`, and must not detach from a committed value
            self._memory.draft = None
        self._memory.invalidate_reads()
        for save in self._memory.waiting_saves():
            if save not in self._included_saves and save is not self._commit_save:
                save.is_conflicting = True

    def roll_back(self) -> None:
        """Undo the transaction's mutations of the live object. An object that it has assigned is simply dropped."""
        if self._differs(self._original):
            self.detach()
        if self._commit_save is not None:  # if its write turns out to be applied, `apply_save` restores the value
            self._commit_save.is_rolled_back = True
        self.value = self._original = self._memory.current
        self._is_assigned, self._cleared, self._checked, self._commit_save = False, None, None, None
        self._next_snapshot = None

    def close(self, *, is_committed: bool) -> None:
        """End the transaction. Unless it has committed, call `roll_back` first."""
        memory = self._memory
        memory.draft = None
        if not is_committed:
            return
        if self._commit_save is None and memory.current is self._original:
            memory.current = self.value  # an equal object needs no write, but the method may go on to mutate it
        if memory.current is self.value and self.is_target:
            # The method's next transaction must notice further mutations.
            memory.record_use(self.value, in_transaction=True)
            if self._next_snapshot is not None:
                memory.record_snapshot(self._next_snapshot)

    # --- for `unshare` ------------------------------------------------------------------------------------

    @property
    def is_target(self) -> bool:
        """True if the transaction has assigned or changed the value."""
        return self._is_assigned or self._encoded_change is not None

    @property
    def has_original_root(self) -> bool:
        return self.value is self._original

    @property
    def _encoded_change(self) -> Encoded | None:
        if (save := self._commit_save) is not None:
            return Encoded(save.payload, save.index)
        return None if self._checked is None else self._checked.encoded

    @property
    def _payload(self) -> bytes | None:
        return self._snapshot if (encoded := self._encoded_change) is None else encoded.payload

    @property
    def has_same_objects(self) -> bool:
        """True if the value still consists of the objects that `record_objects` has seen."""
        known = self._memory.known_links
        if known is None or known.value is not self.value or known.payload != self._payload:
            return False
        return all(links.are_intact for links in known.links)

    def record_objects(self, graph: ObjectGraph) -> None:
        """Spare the transactions that only read a large value the cost of its graph, which is several encodings."""
        if len(payload := self._payload or b"") >= _LINKS_KEPT_FROM_BYTES:
            self._memory.known_links = KnownLinks(self.value, payload, graph.links)

    def undo_equal_assignment(self) -> None:
        """Return to the original object if it is as good as the assigned one, because other code may hold it."""
        if self._encoded_change is None and not self._differs(self._original):
            self.value = self._original

    def copy_parts(self, ids: Set[int]) -> None:
        """Replace the objects with these ids by equal ones."""
        memory = self._memory
        if (encoded := self._encoded_change) is not None:
            self._replace_changed_value(replace_parts(self.value, ids, memory.copy_of(encoded)))
            return
        snapshot = memory.snapshot(self.value)
        if replace_parts(self.value, ids, memory.copy_of_snapshot(snapshot)) is not self.value:
            if memory.current is self._original:  # otherwise `detach` has made a copy
                memory.roll_back_to(snapshot)
            self.value = self._original = memory.current

    def _replace_changed_value(self, value: T) -> None:
        self.value, self._next_snapshot = value, None  # the copy of a set may have another order
        if self._commit_save is not None:
            self._commit_save.value = value
        elif self._checked is not None:
            self._checked = self._checked._replace(value=value)

    # --- savepoints, for a transaction that several calls share -------------------------------------------

    def check(self) -> CheckedDraft[T] | None:
        """Check the value as a commit would. Returns None if it is unchanged since the last savepoint."""
        packed = self._memory.pack(self.value) if is_mutable(self.value) else None
        if (earlier := self._checked) is not None:
            is_same = self.value is earlier.value and packed == earlier.packed and self._cleared is earlier.cleared
        else:
            is_still_snapshot = packed is not None and packed == self._snapshot
            is_same = not self._is_assigned and (is_still_snapshot or not self._differs(self.value))
        if is_same:
            return None
        return CheckedDraft(self.value, packed, self._encode(packed), self._is_assigned, self._cleared)

    def set_savepoint(self, checked: CheckedDraft[T]) -> None:
        self._checked = checked

    def return_to_savepoint(self) -> None:
        if (checked := self._checked) is None:
            self.roll_back()
            return
        self.value, self._is_assigned, self._cleared = checked.value, checked.is_assigned, checked.cleared
        if is_mutable(checked.value) and self._memory.pack(checked.value) != checked.packed:
            self.detach()  # the mutated object may be the live one
            self._replace_changed_value(self._memory.copy_of(checked.encoded))
