"""What a `save` or a `save_later` tells the tracking: it takes the unsaved changes, so their authors do not fail."""

from typing import Any

from dbgrains.state.tracking.change_authors import compare
from dbgrains.state.tracking.object_graph import is_mutable
from dbgrains.state.tracking.tracked_value import TrackedValue, watch_of
from dbgrains.state.tracking.turn_uses import running_turn, user_of
from dbgrains.state.tracking.value_uses import find_holders, keeping_holders, record_use
from dbgrains.state.tracking.value_watch import UNKNOWN, Other, TrackedSave, Use


def take_changes(
    memory: TrackedValue[Any], *, is_encoded: bool, is_for_later: bool
) -> tuple[Use | Other | None, bytes | None]:
    """Give the changes of all calls until now to a save of `current`. Returns the save's `user` and `snapshot`."""
    user = snapshot = None
    if is_mutable(memory.current):
        user = record_use(memory, running_turn(memory.session.context), is_saving=True)
    if (watch := memory.watch) is not None:
        if user is not None and is_encoded:
            find_holders(memory, watch)  # if the running code holds no part, its end needs no further encoding
            watch.record_taken(snapshot := memory.snapshot(memory.current))
        else:
            watch.record_taken(UNKNOWN)
        watch.is_deferred &= is_for_later
    return user, snapshot


def begin_replacement[T](memory: TrackedValue[T], save: TrackedSave, value: T) -> None:
    """Record who has started a `save(value)` or a `clear()`, and whose changes it overwrites."""
    if is_mutable(value):
        watch_of(memory)
        save.snapshot = memory.snapshot(value)
    if memory.watch is not None:
        save.user, save.authors = user_of(memory, running_turn(memory.session.context)), memory.watch.authors
        memory.watch.handed_to_task = None  # a timer's or hook's record of the old object is obsolete


def apply_replacement[T](memory: TrackedValue[T], save: TrackedSave, value: T) -> None:
    """Make `value` the current object, now that its commit or `save(value)` is applied."""
    watch = memory.watch
    if watch is not None and watch.last not in (None, save.user) and value is not memory.current:
        compare(memory)  # a concurrent call that has changed the old object must not succeed without a save
    if watch is None or value is memory.current:
        memory.replace(value)
    else:
        with keeping_holders(memory):
            memory.replace(value)
    if watch is not None:
        watch.record_stored(save)


def replace_by_copy[T](memory: TrackedValue[T], copy: T) -> None:
    """Give the saving code an equal object, because another state has the current one."""
    memory.set_current(copy)
    record_use(memory, running_turn(memory.session.context))


# --- save_later -------------------------------------------------------------------------------------------


def defer_changes(memory: TrackedValue[Any]) -> None:
    """Count all further changes as saved, until the write of a `save_later` encodes the value."""
    (memory.watch or watch_of(memory)).is_deferred = True


def discard_changes(memory: TrackedValue[Any]) -> None:
    """Forget the authors of a change whose `save_later` has failed. They already get that error."""
    watch_of(memory).record_taken(UNKNOWN)


def undo_readers_mutation(memory: TrackedValue[Any]) -> None:
    """Call this before encoding a pending value, which a `@readonly` method may have mutated."""
    watch = watch_of(memory)
    if watch.is_read and watch.snapshot is not UNKNOWN:
        compare(memory)


def take_deferred_changes(memory: TrackedValue[Any], snapshot: bytes | None, *, is_restored: bool) -> None:
    """End `defer_changes`. `is_restored`: `snapshot` was invalid, so the value has returned to an earlier form."""
    watch = watch_of(memory)
    watch.record_taken(snapshot if is_mutable(memory.current) and not is_restored else UNKNOWN)
    watch.is_deferred = False
