"""Runs a method again after a short outage of the state store, if its call is safe to repeat.

The retry is part of the call's turn. If the caller retried instead, its later calls would overtake this one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from typing import TYPE_CHECKING, Final

from dbgrains.actor.cells.queries import has_begun_to_stop
from dbgrains.actor.process import Headers
from dbgrains.core.activation.idempotency.keyed_run import KeyedRun, keyed_run_in
from dbgrains.core.activation.turns.turn import Turn, deadline_of
from dbgrains.core.grains.method import CallMessage, GrainMethod
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import Outcome, StorageUnavailableError
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.util.short_outage import has_own_retries

if TYPE_CHECKING:
    from dbgrains.core.grains.context import GrainBase

REPLY_S: Final = 0.1
"""The wait ends this long before the call's deadline, so that the caller gets the outage and not a timeout."""


async def retry_after_outage(
    grain: GrainBase,
    turn: Turn,
    method: GrainMethod,
    error: StorageUnavailableError,
    attempt: Callable[[], Awaitable[object]],
) -> object:
    """Return the result of a later `attempt` of a method that has raised `error`, or raise if there can be none."""
    cell, states = turn.cell, grain.__dbgrains_states__
    if states is None or not error._is_store_failure:
        raise error
    # For every call, so that the outage's age is known. A group has recorded the failure of its shared write already.
    outage_limit = error._retry_until or states.record_outage(grain)
    deadline, run = turn.waits_until, _keyed_run_of(turn)
    if deadline is None or method.oneway or has_own_retries(turn.headers) or not cell.may_act:
        raise error

    until = min(outage_limit, deadline - REPLY_S)
    while method.repeatable or (run is not None and run.may_run_again):
        if not await states.recover(grain, turn, until):
            # A stopping grain's FencedError makes the caller try the next activation.
            error._predates_fence = not has_begun_to_stop(cell)
            break
        turn.reset_for_retry()
        if run is not None:
            run.reset_for_retry()
        try:
            return await attempt()
        except StorageUnavailableError as later:
            if error.outcome is Outcome.MAY_HAVE_RUN:  # the earlier attempt may have been applied
                later.outcome = Outcome.MAY_HAVE_RUN
            error = later
        if not error._is_store_failure:
            break
        states.record_outage(grain)
    raise error


def deadline_of_delayed_calls(turn: Turn) -> float | None:
    """The earliest deadline of the calls that wait for `turn`, and might not need the store. None if there are none."""
    cell, turns = turn.cell, turn.cell._running_turns
    waiting = list(cell.box or ())
    if turn is not cell._mailbox_turn and turn.mode is not TurnMode.EXCLUSIVE:
        if turns is None or not turns.waiting_count:  # other calls run concurrently with this one
            return None
        waiting.append((cell._message, cell._sender, cell._headers, None))
    deadlines = [deadline_of(sender) or inf for message, sender, headers, _ in waiting if not _writes(message, headers)]
    return min(deadlines, default=None)


def _writes(message: object, headers: Headers | None) -> bool:
    """True for a call with a key, which includes jobs, and for an `@idempotent` method."""
    if headers is not None and IDEMPOTENCY_HEADER in headers:
        return True
    return isinstance(message, CallMessage) and message.method.repeatable and message.method.mode is not TurnMode.SHARED


def _keyed_run_of(turn: Turn) -> KeyedRun | None:
    key = None if turn.headers is None else turn.headers.get(IDEMPOTENCY_HEADER)
    return None if key is None else keyed_run_in(turn.cell, key)
