"""Runs a method again after a short outage of the state store, if its call is safe to repeat.

The retry is part of the call's turn. If the caller retried instead, its later calls would overtake this one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from dbgrains.actor.cells.queries import has_begun_to_stop
from dbgrains.core.activation.idempotency.keyed_run import KeyedRun, keyed_run_in
from dbgrains.errors import Outcome, StorageUnavailableError
from dbgrains.model.headers import IDEMPOTENCY_HEADER
from dbgrains.util.short_outage import has_own_retries

if TYPE_CHECKING:
    from dbgrains.core.activation.turns.turn import Turn
    from dbgrains.core.grains.context import GrainBase
    from dbgrains.core.grains.method import GrainMethod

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
    outage_limit = states.record_outage(grain)  # for every call, so that the outage's age is known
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


def _keyed_run_of(turn: Turn) -> KeyedRun | None:
    key = None if turn.headers is None else turn.headers.get(IDEMPOTENCY_HEADER)
    return None if key is None else keyed_run_in(turn.cell, key)
