"""Decides whether the reentrancy rules and the lease let a call start, and waits at the mailbox until they do."""

from typing import cast

from dbgrains.actor.cells.queries import has_begun_to_stop
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.core.activation.methods.failures import fenced_before_start
from dbgrains.core.activation.one_way import OnewaySender
from dbgrains.core.activation.turns.call_chain import calls_made_by, waits_for_any
from dbgrains.core.activation.turns.deadlock import deadlock_error
from dbgrains.core.activation.turns.queries import method_turns
from dbgrains.core.grains.context import HoldGrain
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnDecision, TurnMode, admit
from dbgrains.errors import CallCycleError
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.grains.kind import GrainKind
lazy from dbgrains.core.grains.method import GrainMethod


def decide(
    cell: GrainCell, method: GrainMethod | HoldGrain, headers: Headers | None, *, others_wait: bool
) -> TurnDecision:
    """Apply the reentrancy rules to a call and the activation's running turns."""
    runs_nothing = cell._mailbox_turn is None and cell._running_turns is None
    if runs_nothing or method.mode is TurnMode.FREE:
        return TurnDecision.START
    turns = method_turns(cell)
    running = {number: turn.mode for number, turn in enumerate(turns) if turn.mode is not None}
    calls = calls_made_by(cell, headers)
    waiting = [number for number, turn in enumerate(turns) if waits_for_any(turn, calls)] if calls else []
    may_enter = cast("GrainKind", cell.hosted.kind).call_chain_reentrancy
    return admit(method.mode, running, waiting, chain_may_enter=may_enter, others_wait=others_wait)


def cycle_error(cell: GrainCell, method: GrainMethod, headers: Headers | None) -> CallCycleError:
    change = "@reentrant instead of @readonly" if method.mode is TurnMode.SHARED else "@reentrant"
    if all(turn.mode is not TurnMode.EXCLUSIVE for turn in method_turns(cell)):  # the waiting methods are @readonly
        change = "@readonly or @reentrant"
    advice = f"Make {method.full_name} {change}, or register the kind with call_chain_reentrancy=True"
    return deadlock_error(cell, method.name, headers, advice)


async def wait_until_unblocked(context: GrainCell, method: GrainMethod | HoldGrain, headers: Headers) -> TurnDecision:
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


def reject_unstarted(context: GrainCell) -> None:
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
