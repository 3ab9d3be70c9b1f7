"""Encodes the values of `save_later` for a write: their own, or any other write of the grain."""

from collections.abc import Iterable

from dbgrains.state.commit.changes import Changes, changes_for
from dbgrains.state.commit.value_in_memory import SaveKind, ValueInMemory
from dbgrains.state.encoding.value_encoding import Encoded
from dbgrains.state.tracking.save_history import ValidForm
from dbgrains.state.tracking.saves import take_deferred_changes, undo_readers_mutation


def pending_changes(values: Iterable[ValueInMemory[object]], *, is_final: bool, has_doubt: bool) -> Changes | None:
    """Encode the pending values that need a write, or return None. The caller holds the write lock.

    Unless `is_final`, they stay pending, because a running method may not have finished changing them.
    `has_doubt`: the outcome of the grain's last write is unknown.
    """
    merged: Changes | None = None
    for value in values:
        if not value.has_pending_save:
            continue
        valid = _validate(value, is_final=is_final)
        was_included = value.history.last_applied > value.history.last_requested
        if was_included and value.is_stored(valid.payload) and not has_doubt:
            if is_final:
                value.discard_pending_save()
            continue
        save = value.new_save(value.current, SaveKind.MUTATION)
        save.stays_pending = not is_final
        changes = changes_for(save, Encoded(valid.payload, valid.index_keys))
        if merged is None:
            merged = changes
        else:
            merged.add(changes)
    return merged


def _validate(value: ValueInMemory[object], *, is_final: bool) -> ValidForm:
    """Update and return the last valid form. If `is_final`, an invalid value returns to it, so retries can succeed."""
    valid, is_restored = value.last_valid, False
    assert valid is not None
    undo_readers_mutation(value)
    snapshot = value.snapshot(value.current)
    # Usually nothing has changed since `save_later`, and a snapshot costs much less than another validation.
    if value.has_unchecked_changes or valid.payload is None or snapshot != valid.payload:
        try:
            valid.payload, valid.index_keys, _ = value.encode(value.current, snapshot)
            valid.number = value.history.last_started
        except Exception as error:  # noqa: BLE001 - the application's serializers may raise anything
            if is_final:
                value.restore_last_valid(error, is_lost=True)
                is_restored = True
    if is_final:
        take_deferred_changes(value, snapshot, is_restored=is_restored)
    return valid
