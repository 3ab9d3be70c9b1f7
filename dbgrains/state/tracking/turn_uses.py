"""Uses: the state values, map entries and list items that one turn has got, and how the running code finds them."""

import asyncio
import weakref
from collections.abc import Mapping
from typing import Any

from dbgrains.core.activation.turns.task_marker import TaskMarker, mark_tasks
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.state.tracking.copies import Copies
from dbgrains.state.tracking.map_reads import MapReader
from dbgrains.state.tracking.tracked_value import TrackedValue
from dbgrains.state.tracking.value_watch import Other, Use
lazy from dbgrains.core.activation.view import ActivationView


class Uses(dict[TrackedValue[Any], Use]):
    """The `used_values` of a turn."""

    markers: tuple[weakref.ref[TaskMarker], ...] = ()
    errors: tuple[BaseException, ...] = ()
    """What its code has raised. A group has one for each failed call."""
    map_readers: Mapping[str, MapReader] = frozendict()
    """By the name of each map that it has read."""
    copies: Copies | None = None
    has_read_generated_default = False

    def watch_tasks(self) -> None:
        """Remember the marker of the running code's tasks, to which it may pass parts of a value."""
        self.markers = (*(marker for marker in self.markers if marker() is not None), weakref.ref(mark_tasks()))


def running_turn(context: ActivationView) -> Turn | Other:
    """The turn of the running code. A `@readonly` method that cannot suspend has none, and nor has a task."""
    turn = CURRENT_TURN.get()
    if turn is not None and (turn.is_over or turn.cell is not context):
        turn = None
    if turn is not None and turn.mode is not None:
        return turn
    if asyncio._get_running_loop() is None:  # a thread
        return turn or Other.TASK
    if context.is_in_readonly_handler():
        return Other.READER
    return turn or (context.record_mailbox_turn() if context.is_in_handler() else Other.TASK)


def running_call(context: object) -> Turn | None:
    """The turn of the running code, if that is an unfinished method, stream or `on_receive` of this activation."""
    turn = CURRENT_TURN.get()
    return turn if turn is not None and turn.cell is context and not turn.is_over else None


def uses_of(turn: Turn) -> Uses:
    uses: Uses | None = turn.used_values
    if uses is None:
        uses = turn.used_values = Uses()
    return uses


def use_of(memory: TrackedValue[Any], turn: Turn) -> Use:
    uses: Uses | None = turn.used_values
    if uses is None:  # `uses_of`, inlined
        uses = turn.used_values = Uses()
    use = uses.get(memory)
    if use is None:
        use = uses[memory] = Use(turn)
    return use


def user_of(memory: TrackedValue[Any], turn: Turn | Other) -> Use | Other:
    """The code of `turn`, as a user of a mutable object."""
    if not isinstance(turn, Turn):
        return turn
    if turn.mode is TurnMode.SHARED:
        return Other.READER
    use = use_of(memory, turn)
    if not turn.used_values.markers:
        turn.used_values.watch_tasks()
    return use


def copies_of(context: ActivationView) -> Copies | None:
    """The copies of the running call. None for a `@readonly` method, a stream or a task, which may change theirs."""
    turn = running_turn(context)
    if not isinstance(turn, Turn) or turn.mode is TurnMode.SHARED:
        return None
    if isinstance(turn.message, CallMessage) and turn.message.method.is_stream:
        return None
    uses = uses_of(turn)
    uses.copies = uses.copies or Copies()
    return uses.copies


def watched_copies(context: ActivationView) -> Copies | None:
    """Like `copies_of`, but None unless the running call has got one."""
    turn = running_turn(context)
    copies: Copies | None = turn.used_values.copies if isinstance(turn, Turn) and turn.used_values is not None else None
    return copies


def discard_copies(turn: Turn) -> None:
    if turn.used_values is not None:
        turn.used_values.copies = None
