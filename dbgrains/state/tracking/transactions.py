"""Hands a value to a transaction, which finds its own changes with a `Draft`, and takes it back afterwards."""

from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from typing import Any, NamedTuple

from dbgrains.core.activation.turns.turn import Turn
from dbgrains.state.tracking.change_authors import compare
from dbgrains.state.tracking.object_graph import is_mutable
from dbgrains.state.tracking.stale_reads import reader_of
from dbgrains.state.tracking.tracked_value import TrackedValue, watch_of
from dbgrains.state.tracking.turn_uses import running_call, running_turn, use_of, user_of
from dbgrains.state.tracking.value_uses import find_holders, follow, keeping_holders, record_object
from dbgrains.state.tracking.value_watch import UNKNOWN, Other, Use


class Kept(NamedTuple):
    """A value of which an attribute holds a part, at the start of a transaction."""

    snapshot: bytes | None
    changes: int

    def is_current(self, value: TrackedValue[Any]) -> bool:
        """False if other code has saved or replaced the value since, and so has taken its mutations."""
        return value.history.changes == self.changes and value.watch is not None and bool(value.watch.kept)


def kept_values[V: TrackedValue[Any]](values: Iterable[V]) -> Mapping[V, Kept]:
    """The values that a transaction can change through an attribute, without reading `.value`."""
    return {
        value: Kept(value.snapshot(value.current), value.history.changes)
        for value in values
        if value.watch is not None and value.watch.kept and not value.has_pending_save
    }


def begin_draft(memory: TrackedValue[Any], turn: Turn | None) -> bytes | None:
    """Hand a mutable value to a transaction, which tracks its own changes. Returns its snapshot."""
    watch = memory.watch or watch_of(memory)
    is_exposed = watch.last is not None or watch.is_read or watch.holders or watch.has_left_transactions
    # Otherwise a mutation through an attribute is that of a transaction: this one, or one that has not used the value.
    if is_exposed or watch.snapshot is UNKNOWN or not memory.session.is_transactional:
        compare(memory)
    user = user_of(memory, running := turn or running_turn(memory.session.context))
    if watch.last is not user and (watch.last or watch.holders or watch.kept):
        find_holders(memory, watch)
        follow(watch, None)
    record_object(memory, running)
    watch.last, watch.may_be_shared = None, True
    return watch.snapshot


def authors_of(memory: TrackedValue[Any]) -> tuple[Use | Other, ...]:
    """The code whose unsaved changes a commit of this value would store."""
    return () if memory.watch is None else memory.watch.authors


def record_assignment(memory: TrackedValue[Any]) -> None:
    """A transaction has assigned another object, so a timer's or hook's record of the old one is obsolete."""
    if memory.watch is not None:
        memory.watch.handed_to_task = None


def adopt_equal[T](memory: TrackedValue[T], value: T) -> None:
    """Replace the current object by an equal one that a transaction has assigned."""
    with keeping_holders(memory) if is_mutable(memory.current) else nullcontext():
        memory.set_current(value)


def end_draft(memory: TrackedValue[Any], turn: Turn | None, snapshot: bytes | None, copy: object) -> None:
    """Return a mutable value to the code of a transaction that has ended, which may go on to mutate it."""
    watch = memory.watch or watch_of(memory)
    if watch.snapshot is UNKNOWN:
        watch.snapshot = memory.deduplicated(snapshot)
    watch.may_be_shared = True
    user = user_of(memory, running := turn or running_turn(memory.session.context))
    if user is Other.READER:
        watch.is_read = True
    else:
        follow(watch, user)
    record_object(memory, running)
    if isinstance(user, Use):
        user.is_in_transaction, user.loaded = True, None if copy is None else (snapshot, copy)


def record_read(memory: TrackedValue[Any], changes_at_start: int, *, is_read: bool, is_written: bool) -> None:
    """Let the call that continues after a transaction replace what it has seen there."""
    if (call := running_call(memory.session.context)) is None:
        return
    if is_read or (is_written and reader_of(memory) is not None):
        use_of(memory, call).changes_seen = memory.history.last_replaced if is_written else changes_at_start
