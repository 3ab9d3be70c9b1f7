"""Starts the saves of a value outside a transaction. Each function returns the changes for its caller to write.

A save writes the value as it is when `save` is called. Mutations during the write stay in memory for the next save.
"""

from collections.abc import Iterable
from typing import Any, Final

from dbgrains.serialization.classes import MAPPINGS
from dbgrains.state.commit.changes import Changes, changes_for
from dbgrains.state.commit.value_in_memory import SaveKind, ValueInMemory, ValueSave
from dbgrains.state.encoding.value_encoding import Encoded
from dbgrains.state.session import StateSession
from dbgrains.state.tracking.outdated_objects import check_may_mutate
from dbgrains.state.tracking.save_history import ValidForm
from dbgrains.state.tracking.saves import begin_replacement, replace_by_copy, take_changes
from dbgrains.state.tracking.stale_reads import check_may_replace, reader_of

UNCHANGED: Final[Any] = sentinel("UNCHANGED")
"""The default argument of `save`: the current value, with its mutations."""


def start_save[T](memory: ValueInMemory[T, StateSession], value: T) -> Changes:
    """Number and encode a `save(value)`.

    The kind of save records whether concurrent calls see the change, and so include it in their own saves:

    * `MUTATION`: `items.value.append(x)`, then `items.save()`, whose `value` is `UNCHANGED`. They already see `x`.
    * `REPLACEMENT`: `count.save(5)`. They see 5 only after the write.
    * `SAME_VALUE`: `count.save(0)` while the value is 0. The object is the same, but no later save includes this.
    """
    if memory.draft is not None:
        memory.draft.detach()  # or this could store the uncommitted mutations of another call's transaction
    if value is UNCHANGED:
        reader = check_may_mutate(memory, memory.session.values)
        save = start_in_place(memory, SaveKind.MUTATION)
    elif value is memory.current:  # as in `items.save(items.value)`
        may_have_changed = memory.is_assigned or _is_unhashable(value)  # an unhashable object is taken to be mutable
        reader = reader_of(memory) if _is_unhashable(value) else check_may_replace(memory)
        save = start_in_place(memory, SaveKind.MUTATION if may_have_changed else SaveKind.SAME_VALUE)
    else:
        reader = check_may_replace(memory)
        save = memory.new_save(value)
        begin_replacement(memory, save, value)
    save.reader, encoded = reader, encode_save(memory.session, save)
    if save.snapshot is not None and save.kind is SaveKind.MUTATION and not memory.is_stored(encoded.payload):
        memory.history.record_change(reader)  # only now does the mutation show
    return changes_for(save, encoded)


def start_clear[T](memory: ValueInMemory[T]) -> Changes:
    reader = check_may_replace(memory)
    save = memory.new_save(memory.make_default())
    begin_replacement(memory, save, save.value)
    save.reader = reader
    return changes_for(save, memory.encode_default(save.value))


def start_repair[T](session: StateSession, memory: ValueInMemory[T], payload: bytes | None) -> Changes:
    """Replace the value by an operator's. The caller holds the write lock.

    The grain sees the new object before the write, so that a `save_later` during the write changes that object.
    """
    memory.replace_with_repair(payload)
    for waiting in session.waiting_saves(memory):  # they were computed from the old value, and would undo this
        waiting.is_conflicting = True
    save = memory.new_save(memory.current, SaveKind.MUTATION)
    encoded = Encoded(payload, memory.spec.keys_of(memory.current))
    if memory.has_pending_save:
        memory.last_valid = ValidForm(save.number, payload, encoded.index_keys)
    return changes_for(save, encoded)


def start_in_place[T](
    memory: ValueInMemory[T], kind: SaveKind, *, is_encoded: bool = True, is_for_later: bool = False
) -> ValueSave[T]:
    """Start a save of `current`, which takes the changes of all calls until now."""
    user, snapshot = take_changes(memory, is_encoded=is_encoded, is_for_later=is_for_later)
    save = memory.new_save(memory.current, kind)
    save.user, save.snapshot = user, snapshot
    return save


def encode_save[T](session: StateSession, save: ValueSave[T]) -> Encoded:
    """Encode the saved object now, because the grain may mutate it while the save waits for earlier writes.

    If another state field holds the same object, `save` gets a copy. That happens in `archive.save(cart.value)`, after
    which a mutation of the cart must not change the archive.
    """
    memory = save.of
    try:
        encoded = memory.encode(save.value, save.snapshot)
    except BaseException as error:  # an invalid mutation must not stay in memory, where every save would fail on it
        if memory.has_pending_save and save.is_in_place:  # a rollback would discard the pending changes
            memory.restore_last_valid(error)
        else:
            session.roll_back_after(error, [save])
        raise
    if memory.has_pending_save and save.is_in_place:
        memory.last_valid = ValidForm(save.number, encoded.payload, encoded.index_keys)
    if save.snapshot is not None and is_held_by_other_state(session, memory, save.value):
        save.value = memory.decode(encoded.payload)
        save.snapshot = memory.snapshot(save.value)
        if save.is_in_place:  # the shared object is already `current`, as after `archive.value = cart.value`
            replace_by_copy(memory, save.value)
    elif encoded.copy is not None:
        save.record_loaded(encoded.copy)
    return encoded


def is_held_by_other_state[T](session: StateSession, memory: ValueInMemory[T], value: object) -> bool:
    """True if `value`, or one of its direct items, is the mutable object of another state field of the grain."""
    held_ids: set[int] = set()
    for other in session.values:
        if other is not memory:
            held = other.current if other.draft is None else other.draft.value
            if _is_unhashable(held):  # hashable objects are taken to be immutable, and so safe to share
                held_ids.add(id(held))
    if not held_ids:
        return False
    items: Iterable[object] = ()
    if isinstance(value, MAPPINGS):
        items = value.values()
    elif isinstance(value, list | tuple):
        items = value
    return id(value) in held_ids or not held_ids.isdisjoint(map(id, items))


def _is_unhashable(value: object) -> bool:
    return type(value).__hash__ is None
