"""Finds the objects that code has read before a rollback or a commit replaced them. Their mutations would be lost."""

from collections.abc import Iterable, Mapping
from typing import Any

from dbgrains.core.activation.turns.turn import method_turn
from dbgrains.errors import StateError
from dbgrains.state.tracking.held_parts import parts_of
from dbgrains.state.tracking.object_graph import find_reachable, is_mutable
from dbgrains.state.tracking.stale_reads import reader_of, stale_read_error
from dbgrains.state.tracking.value_watch import SUBMESSAGES, Use
lazy from dbgrains.core.activation.view import ActivationView
lazy from dbgrains.state.tracking.tracked_value import TrackedValue


def check_may_mutate(memory: TrackedValue[Any], values: Iterable[TrackedValue[Any]]) -> Use | None:
    """Reject a save of the current object if the running call may have mutated another. Returns `reader_of` it.

    `values` are all those of the grain.
    """
    _check_not_rolled_back(memory)
    reader = reader_of(memory)
    if reader is not None and reader.handed is not None and reader.is_older_than(memory.history.last_replaced):
        old = reader.handed.value
        if old is not memory.current and not shares_parts_with_state(old, values):
            raise stale_read_error(memory.name, memory.session.what, reader.turn.method)
    return reader


def _check_not_rolled_back(memory: TrackedValue[Any]) -> None:
    """Reject a method's `save()` if the object that it has mutated is not `current` any more.

    That happens if a concurrent call causes a rollback between the method's read and its `save()`. The save would
    write the new object, and report success although the method's mutation is lost.
    """
    turn, history = method_turn(memory.session.context), memory.history
    use = None if turn is None or turn.used_values is None else turn.used_values.get(memory)
    if turn is None or use is None or use.invalidations in (-1, history.invalidations):
        return
    use.invalidations = -1  # only the first save is rejected
    # A save that started after the read has encoded the mutated object. A rollback to that save loses nothing.
    if history.restored_from <= use.last_started:
        raise StateError(
            f"Cannot save {memory.name} of {memory.session.what}: it was rolled back or replaced by a transaction "
            f"since {turn.method} read it. This save wrote nothing, but another write may have stored its "
            "mutations. Read `value` again before you repeat the change, or make the change in a `transaction`"
        )


def shares_parts_with_state(outdated: object, values: Iterable[TrackedValue[Any]]) -> bool:
    """True if an object that is no longer a value has a part of one, and so may change with it."""
    ids = {key for value in values if is_mutable(value.current) for key in parts_of(value).held} - {SUBMESSAGES}
    return bool(ids) and find_reachable([outdated], ids) != set()


def objects_used[V: TrackedValue[Any]](context: ActivationView, values: Iterable[V]) -> list[tuple[V, object]]:
    """The mutable values that the running code may have read or assigned, each with the object that it got last.

    A transaction needs these, because its body can mutate such an object without reading `.value` again.
    """
    if (turn := method_turn(context)) is not None:
        uses: Mapping[V, Use] | None = turn.used_values
        return [(value, use.handed.value) for value, use in uses.items() if use.handed is not None] if uses else []
    watches = ((value, value.watch) for value in values)
    return [(value, watch.handed_to_task.value) for value, watch in watches if watch and watch.handed_to_task]
