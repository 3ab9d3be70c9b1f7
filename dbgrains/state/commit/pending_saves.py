"""The rules that protect the changes of `save_later` until they are stored. `write_behind` only schedules their write.

These changes are acknowledged but exist only in memory, so no commit or rollback may replace the value's object, and
nothing may make it invalid. A plain `save(value)` or `clear()` is an assignment, which takes effect when its write is
applied, and so comes after the changes until then. docs/design/transactions.md lists the races.
"""

from dbgrains.core.activation.turns.effects import record_effect
from dbgrains.core.activation.turns.turn import responsible_turns
from dbgrains.errors import DbgrainsError, StateError, StorageUnavailableError
from dbgrains.state.checks.call_record import record_of
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.plain_saves import encode_save, start_in_place
from dbgrains.state.commit.value_in_memory import SaveKind, ValueInMemory
from dbgrains.state.session import StateSession
from dbgrains.state.tracking.outdated_objects import check_may_mutate
from dbgrains.state.tracking.save_history import ValidForm
from dbgrains.state.tracking.saves import defer_changes, discard_changes


def request_save[T](value: ValueInMemory[T, StateSession]) -> None:
    """Record a `save_later`. Raises if its change could not be stored, and then undoes that change."""
    session, history = value.session, value.history
    value.detach()
    reader = check_may_mutate(value, session.values)
    if (error := _conflict_of(value)) is not None:
        if not value.has_pending_save:
            value.roll_back_to(None)
        elif value.has_unchecked_changes:  # undoing this change would discard those too
            record_effect(responsible_turns(session.context))
        else:
            value.restore_last_valid()
        discard_changes(value)
        if session.in_doubt is not None:
            session.roll_back_after(error, (), even_outside_methods=True)  # keeps trying to settle that write
        raise error
    is_encoded = not value.is_large
    save = start_in_place(value, SaveKind.MUTATION, is_encoded=is_encoded, is_for_later=True)
    if is_encoded:
        encoded = encode_save(session, save)
        value.last_valid = ValidForm(save.number, encoded.payload, encoded.index_keys)
        if session.context.hosted.checks.running and (record := record_of(session.context)) is not None:
            record.validations += 1
    history.record_change(reader)
    history.last_requested = save.number
    defer_changes(value)
    session.context.hosted.states_saved_later.add(value.storage_key)


def _conflict_of[T](value: ValueInMemory[T, StateSession]) -> DbgrainsError | None:
    """The error for a `save_later` if a write that is already sent may replace the value's object."""
    session = value.session
    if (doubt := session.in_doubt) is not None and doubt.was_sent and doubt.changes.will_replace(value):
        if not doubt.has_one_change:
            return StorageUnavailableError(
                f"Cannot save {value.name} of {session.what} later: a commit that changes it got no reply, and may "
                "still overwrite this change. Retry the call"
            )
        doubt.supersede(value)
    sending = None if session.lock is None else session.lock.sending
    if sending is not None and sending.will_replace(value) and _is_based_on_read(sending, value):
        return StateError(
            f"Cannot save {value.name} of {session.what} later: a concurrent write is replacing it. Retry the call, or "
            "make this change in a `transaction` too"
        )
    return None


def _is_based_on_read(changes: Changes, value: object) -> bool:
    """False for the `save(value)` or `clear()` of code that has not read the value, and so replaces anything."""
    return changes.is_commit or any(save.of is value and save.reader is not None for save in changes.saves)
