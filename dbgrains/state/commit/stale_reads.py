"""A call cannot replace what other code has changed since the call read it. This applies that rule to a `State`.

A value counts its changes, and each call remembers the count at its last read. A call that has not read the value
replaces it without a check. `map_reads` has the same rule for the entries of a map.

A save is checked when it starts, and again when it has the write lock. Only then have all earlier saves ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.errors import StateError

if TYPE_CHECKING:
    from dbgrains.state.commit.value_in_memory import ValueInMemory
    from dbgrains.state.commit.value_watch import Use


def running_call(context: object) -> Turn | None:
    """The turn of the running code, if that is an unfinished method, stream or `on_receive` of this activation."""
    turn = CURRENT_TURN.get()
    return turn if turn is not None and turn.cell is context and not turn.is_over else None


def reader_of[T](memory: ValueInMemory[T]) -> Use | None:
    """The running call's use of the value, if it has read it."""
    turn = running_call(memory.session.context)
    use: Use | None = None if turn is None or turn.used_values is None else turn.used_values.get(memory)
    return None if use is None or use.changes_seen is None else use


def check_may_replace[T](memory: ValueInMemory[T]) -> Use | None:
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
