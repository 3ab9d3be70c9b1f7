"""What other packages may ask about a cell, so that they do not depend on its fields and status bits.

These are functions, because a cell is also its actor's context: a method would be visible to applications.
"""

from typing import Literal

from dbgrains.actor.cells.status import BLOCKED, ENDED, KEPT, PARKED, RUNNING, SCHEDULED, SUSPENDED, SYSTEM, UNSTARTED
from dbgrains.actor.reply import Continuation
lazy from dbgrains.actor.cells.cell import Cell
lazy from dbgrains.actor.process import Headers, Sender


def is_in_turn(cell: Cell) -> bool:
    """True if a turn holds the mailbox."""
    return cell._status & RUNNING != 0


def is_between_turns(cell: Cell) -> bool:
    """True if the actor could run a message now. Unlike `is_idle`, some may be queued."""
    return not cell._status & (RUNNING | BLOCKED)


def has_begun_to_stop(cell: Cell) -> bool:
    return cell._status & ENDED != 0


def has_queued_work(cell: Cell) -> bool:
    """True if a message, a callback or a stop waits for the mailbox."""
    return bool(cell.box or cell._status & SYSTEM or (cell._rare is not None and cell._rare.urgent))


def waiting_callbacks(cell: Cell) -> list[object]:
    """The callbacks of `reenter_after` that have not run yet."""
    if (rare := cell._rare) is None:
        return []
    waiting = (*(rare.reentering or ()), *(rare.urgent or ()))
    return [waiter.callback for waiter in waiting if isinstance(waiter, Continuation)]


def has_kept_sender(cell: Cell) -> bool:
    """True if the current turn has taken its sender, in order to reply later."""
    return cell._status & KEPT != 0


def mailbox_sender(cell: Cell) -> Sender:
    """The sender of the turn that holds the mailbox. Unlike `context.sender`, this does not defer the response."""
    return cell._sender


def mailbox_headers(cell: Cell) -> Headers | None:
    """The headers of the turn that holds the mailbox, whichever task asks."""
    return cell._headers


def state_name(cell: Cell) -> Literal["stopping", "starting", "suspended", "failed", "running", "ready", "idle"]:
    """The status in the words that operators see. For them, "suspended" means that there is no valid lease."""
    status = cell._status
    if status & ENDED:
        return "stopping"
    if status & UNSTARTED:
        return "starting"
    if status & PARKED or not cell.may_act:
        return "suspended"
    if status & SUSPENDED:
        return "failed"
    if status & RUNNING:
        return "running"
    return "ready" if status & SCHEDULED else "idle"


def has_timers(cell: Cell) -> bool:
    return cell._rare is not None and bool(cell._rare.timers)


def has_dependents(cell: Cell) -> bool:
    """True if stopping the actor would lose something: children, timers, watches, callbacks or pending replies.

    Timers from its start are ignored, because its next instance creates them again.
    """
    rare = cell._rare
    if rare is None:
        return cell.has_pending_replies
    return bool(
        rare.children
        or (rare.timers is not None and not rare.timers._are_all_from_start)
        or rare.receive_timer
        or rare.watchers
        or rare.watching
        or any(continuation.is_dependent for continuation in rare.reentering or ())
        or cell.has_pending_replies
    )


def waits_for_worker(cell: Cell) -> bool:
    """True if the next turn is scheduled, but no worker has started it yet."""
    return cell._status & (SCHEDULED | RUNNING) == SCHEDULED
