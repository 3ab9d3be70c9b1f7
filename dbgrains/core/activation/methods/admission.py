"""The wait of a call at the head of the mailbox, until the reentrancy rules and the lease let it start."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.actor.cells.queries import has_begun_to_stop
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.core.activation.methods.failures import (
    fenced_before_start,
)
from dbgrains.core.activation.methods.interleaving import decide
from dbgrains.core.activation.one_way import OnewaySender
from dbgrains.core.grains.context import HoldGrain
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnDecision

if TYPE_CHECKING:
    from dbgrains.core.activation.typed_cell import TypedCell
    from dbgrains.core.grains.method import GrainMethod


async def wait_until_unblocked(context: TypedCell, method: GrainMethod | HoldGrain, headers: Headers) -> TurnDecision:
    """Wait until a call may start. Returns the last decision of the reentrancy rules, which may be a deadlock.

    The call needs two things: no running turn conflicts with it, and the member's lease on the grain is valid.
    A brief gap in the lease does not fail the call, because its retry would run after the calls that are queued
    behind it. But the wait ends if no renewal can be expected, so check `context.may_act` afterwards.
    """
    turns = context.running_turns
    turns.waiting_count += 1  # while this is positive, changes of the lease also notify `turns`
    try:
        while True:
            decision = decide(context, method, headers, others_wait=False)
            # The fence tracks the lease. It gets a `rejection` once the lease has been invalid for a long time.
            is_long_outage = context.fence is not None and context.fence.rejection is not None
            if is_long_outage and not method.oneway:  # a one-way call has no caller left to retry it
                return decision
            if decision is not TurnDecision.WAIT:  # no turn is left to wait for, but perhaps the lease
                has_lease = not context.is_fenced()
                is_stopping = has_begun_to_stop(context)
                if has_lease or is_stopping:
                    return decision
                context._park()  # makes the next lease renewal end the wait below
            await turns.wait_for_change()  # a turn has ended, or the state of the lease has changed
    finally:
        turns.waiting_count -= 1
        turns.drop_if_unused()


def reject_unstarted(context: TypedCell) -> None:
    """Reject the current call before its method has started, because the activation can no longer run it.

    A waiting caller gets an error that allows a retry. A one-way call is already acknowledged, so it is resent to the
    next activation: by its `OnewaySender` when that is failed, or here if it has none.
    """
    message = context._message
    sender = context._keep_sender()  # without the fence: it is safe to report "not started" with an expired lease
    if isinstance(message, CallMessage) and message.method.oneway and type(sender) is not OnewaySender:
        context._activator.resend_oneway(context.kind, context.identity, message, context._headers)
    elif isinstance(sender, ReplyTo):
        sender.fail(fenced_before_start(context))
