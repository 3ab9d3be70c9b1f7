"""A call cannot replace what other code has changed since the call read it. This applies that rule to a `State`.

A value counts its changes, and each call remembers the count at its last read. A call that has not read the value
replaces it without a check. `map_reads` has the same rule for the entries of a map.

A save is checked when it starts, and again when it has the write lock. Only then have all earlier saves ended.
"""

from dbgrains.errors import StateError
from dbgrains.state.tracking.turn_uses import running_call
lazy from dbgrains.state.tracking.tracked_value import TrackedValue
lazy from dbgrains.state.tracking.value_watch import Use


def reader_of[T](memory: TrackedValue[T]) -> Use | None:
    """The running call's use of the value, if it has read it."""
    turn = running_call(memory.session.context)
    use: Use | None = None if turn is None or turn.used_values is None else turn.used_values.get(memory)
    return None if use is None or use.changes_seen is None else use


def check_may_replace[T](memory: TrackedValue[T]) -> Use | None:
    """Raise StateError if the value has changed since the running call read it. Returns `reader_of` the value."""
    reader = reader_of(memory)
    if reader is not None and reader.changes_seen != memory.history.changes:
        raise stale_read_error(memory.name, memory.session.what, reader.turn.method)
    return reader


def stale_read_error(state: str, grain: str, method: str) -> StateError:
    return StateError(
        f"Cannot replace {state} of {grain}: other code has changed it since {method} read it, and that change "
        "would be lost. Read it again, and change it, inside one `async with transaction(self):`"
    )
