"""Decides whether an activation is itself waiting for a call that it receives. `call_chain.py` has the evidence."""

from dbgrains.actor.process import Headers
from dbgrains.core.activation.turns.call_chain import call_name, calls_in
from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import CallCycleError
lazy from dbgrains.core.activation.activation import GrainCell


def any_turn_waits_for(cell: GrainCell, headers: Headers) -> bool:
    """True if any turn of this activation awaits the call with these headers."""
    interleaved = () if cell._running_turns is None else cell._running_turns.interleaved
    return mailbox_waits_for(cell, headers) or any(turn.waits_for(headers) for turn in interleaved)


def mailbox_waits_for(cell: GrainCell, headers: Headers, message: object = None) -> bool:
    """True if the turn that holds the mailbox awaits `message`, so that queueing it would deadlock."""
    turn = cell._mailbox_turn
    if turn is None:
        return False
    if turn.outer is not None and turn.outer.waits_for(headers):
        return True
    # A method call may be able to interleave with a waiting method. `try_start_or_reject` decides that.
    may_interleave = turn.mode is not None and isinstance(message, CallMessage)
    return not may_interleave and turn.waits_for(headers)


def deadlock_error(cell: GrainCell, call: str, headers: Headers | None, advice: str) -> CallCycleError:
    """The error for a call that would deadlock."""
    chain = (*calls_in(headers), call_name(cell.kind, cell.identity, call))
    what = f"{' -> '.join(chain)}: {cell.describe()} is in a turn that waits for this call. "
    return CallCycleError(what + advice, chain=chain)
