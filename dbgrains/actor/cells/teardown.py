"""Ends the work of an actor's instance when it stops, restarts or is cut off."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from dbgrains.actor.cells.children import children_of
from dbgrains.actor.cells.status import Phase
from dbgrains.actor.cells.system_messages import queue_system_message
from dbgrains.actor.cells.urgent import cancel_continuation
from dbgrains.actor.cells.watching import Watched
from dbgrains.actor.messages import Stop
from dbgrains.actor.reply import Continuation

if TYPE_CHECKING:
    from dbgrains.actor.cells.lifecycle import LifecycleCell


def cancel_instance_work(cell: LifecycleCell) -> None:
    """Cancel the timers, timeouts and continuations of this instance, and set its cancellation event."""
    rare = cell._rare
    if rare is None:
        return
    if rare.cancellation is not None:
        rare.cancellation.set()
        rare.cancellation = None
    for timer in (rare.restart_handle, rare.receive_timer):
        if timer is not None:
            timer.cancel()
    rare.restart_handle = rare.receive_timer = rare.postponed_restart = None
    if rare.timers is not None:
        rare.timers.close()
        rare.timers = None
    reentering, rare.reentering = rare.reentering, None
    for continuation in reentering or ():
        if continuation.owns_task:
            continuation.done.cancel()
        cancel_continuation(cell, continuation)
    if rare.urgent:
        # Watches survive a restart, so the next instance still gets their `Terminated` messages.
        kept: deque[Continuation | Watched] = deque(turn for turn in rare.urgent if isinstance(turn, Watched))
        for turn in rare.urgent:
            if isinstance(turn, Continuation):
                cancel_continuation(cell, turn)
        rare.urgent = kept


def discard_unstarted(cell: LifecycleCell) -> None:
    """Discard an instance that never got Started, so that it gets no Restarting, Stopping or Stopped either."""
    if cell._phase is Phase.STARTING:
        cell._actor = None


def stop_early(cell: LifecycleCell) -> None:
    """Report the actor as stopped now, although one of its turns is stuck, so that watchers and the parent
    continue.

    The actor and its children still get Stopped when their current turns end, so that they can release resources.
    """
    actor = cell._actor
    cell._finalize()
    rare = cell._rare_state()
    for child in children_of(cell):
        child.stop_cell()
    if actor is not None:
        # `_finalize` has dropped the actor. Put it back, and replace all queued system messages with one Stop.
        # `_stop` then finds a stopped cell that still has an actor, and runs only its Stopped turn.
        cell._actor = actor
        rare.system = deque()
        queue_system_message(cell, Stop())
