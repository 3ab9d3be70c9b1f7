"""Requests that more than one turn handles, after `capture` and `apply`, `forward` or `reenter_after`.

Such a request still gets one response. The turns agree on it through a `SharedRequest`.
"""

from dbgrains.actor.cells.status import APPLIED, APPLIED_IN_METHOD, KEPT, RESPONDED, RUNNING, SHARED, SYSTEM_TURN
from dbgrains.actor.process import ReplyTo, Sender
from dbgrains.actor.reply import SharedRequest
lazy from dbgrains.actor.cells.turns import TurnCell


def share_request(cell: TurnCell) -> SharedRequest:
    """Return the current request's state, so that other turns can respond to it."""
    rare = cell._rare_state()
    if rare.request is None or not cell._status & SHARED:
        rare.request = SharedRequest(has_response=bool(cell._status & RESPONDED))
        cell._status |= SHARED
    return rare.request


def continue_request(cell: TurnCell, request: SharedRequest | None) -> None:
    """Make the current turn continue the request of an earlier turn."""
    cell._status &= ~(RESPONDED | SHARED)
    if request is not None:
        cell._rare_state().request = request
        cell._status |= SHARED
        if request.has_response:
            cell._status |= RESPONDED


def mark_responded(cell: TurnCell) -> None:
    """Record that the current message has a response, also for the other turns that handle it."""
    cell._status |= RESPONDED
    if cell._status & SHARED:
        share_request(cell).has_response = True


def settle_replaced_sender(cell: TurnCell, result: object) -> object:
    """Settle the turn's original caller after `context.apply`. Returns the result for the applied message.

    A grain method's result still belongs to the original caller. Any other result is for the applied message, and
    the original caller may get its response later.
    """
    replaced = take_replaced_sender(cell)
    if cell._status & APPLIED_IN_METHOD and result is not None:
        cell._send_response(replaced, result)
        return None
    if replaced is not None:
        replaced.kept(cell)
    return result


def take_replaced_sender(cell: TurnCell) -> ReplyTo | None:
    """Take the sender that `apply` has replaced in this turn. It still needs the turn's outcome."""
    if cell._rare is None:
        return None
    replaced, cell._rare.replaced_sender = cell._rare.replaced_sender, None
    return replaced


def set_current_request_aside(cell: TurnCell) -> None:
    """Keep the current request open, so that it can still get its response later.

    The caller, `apply`, is about to replace the current message and sender with ones that the actor has captured
    in an earlier turn. `APPLIED` records that this has happened in the running turn.
    """
    sender = cell._keep_sender()
    status = cell._status
    is_in_turn = status & RUNNING  # `apply` may also be called between turns
    if is_in_turn:
        # Remember the turn's original caller, so that it gets the error if the turn fails.
        is_lifecycle_step = status & SYSTEM_TURN  # which has no caller
        is_already_replaced = status & APPLIED
        is_original_sender = not (is_lifecycle_step or is_already_replaced)
        if is_original_sender and isinstance(sender, ReplyTo) and not status & RESPONDED:
            cell._rare_state().replaced_sender = sender
        cell._status |= APPLIED
    # Several turns may handle one request, as after `capture`. The others must leave it open too.
    if status & SHARED:
        share_request(cell).is_kept = True


def sender_for_forward(cell: TurnCell, sender: ReplyTo, *, kept_by_handler: bool) -> ReplyTo:
    """Return the sender to which the target of `forward` responds. Usually that is `sender` itself.

    A caller that waits for every receiver, as a topic does, gives the target a separate sender. This turn must then
    still complete its own, or that caller would wait forever. So `KEPT` is cleared, unless the handler has set it.
    """
    target_sender = sender.for_next_receiver()
    if target_sender is not sender:
        if not kept_by_handler:
            cell._status &= ~KEPT
        share_request(cell)  # sets `SHARED`, which ends a run of inline topic deliveries (`Series`) here
    return target_sender


def keep_open_for_callback(cell: TurnCell) -> tuple[Sender, SharedRequest | None]:
    """Keep the current request open until one more `reenter_after` callback has run. Returns its sender and state.

    The request counts its pending callbacks. `KEPT` would keep it open even after the last one, so a caller whose
    callbacks never respond would time out instead of getting `NoReplyError`.
    """
    kept_by_handler = cell._status & KEPT
    sender = cell._keep_sender()  # also sets `KEPT`, which is undone below
    if sender is None:
        return None, None
    if not kept_by_handler:
        cell._status &= ~KEPT
    request = share_request(cell)
    request.continuations += 1
    return sender, request
