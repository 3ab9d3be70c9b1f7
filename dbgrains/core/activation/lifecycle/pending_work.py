"""The work that an activation still has to do, which decides when and how it may be deactivated."""

from dbgrains.actor.process import FOLLOW_UP
from dbgrains.core.activation.methods.invoker import GrainActor
from dbgrains.core.activation.one_way import OnewaySender
from dbgrains.core.activation.turns.queries import has_interleaved_methods
from dbgrains.model.headers import OWN_MESSAGE_HEADER
lazy from dbgrains.core.activation.activation import GrainCell


def has_follow_ups(cell: GrainCell) -> bool:
    """True if a message is queued that the grain sent to itself while it handled another sender's message."""
    return any(headers and headers.get(OWN_MESSAGE_HEADER) == FOLLOW_UP for _, _, headers, _ in cell.box or ())


def has_oneway_calls(cell: GrainCell) -> bool:
    """True if accepted one-way calls are queued."""
    return any(type(sender) is OnewaySender for _, sender, _, _ in cell.box or ())


def is_draining_methods(cell: GrainCell) -> bool:
    """True if deactivation is only waiting for interleaved methods to finish."""
    return has_interleaved_methods(cell) and cell.running_turns.is_finishing


def has_unsaved_state(cell: GrainCell) -> bool:
    """True if a `save_later` is pending, so that the grain loses data unless it gets its Stopping turn."""
    return isinstance(actor := cell.actor, GrainActor) and actor.has_pending_saves


def has_stopping_hook(cell: GrainCell) -> bool:
    """True if the grain's class defines `on_stopping`."""
    return isinstance(actor := cell.actor, GrainActor) and actor.has_stopping_hook
