"""Cancels a running method: after its kind's `turn_timeout_s`, or when the caller of a `@cancellable` method has gone.

Both cases use one `asyncio.timeout` around the method, which gets a CancelledError at its current await. When the
`CallerSweep` finds that the caller has gone, it expires that timeout early, but never during a commit or an explicit
transaction.
"""

import asyncio
from collections.abc import Awaitable, Iterable, Mapping
from typing import Final

from dbgrains.core.activation.methods.method_handler import Invoke
from dbgrains.core.activation.turns.effects import has_effects
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.errors import CallAbandonedError, GrainError
lazy from dbgrains.core.activation.methods.method_handler import MethodHandler
lazy from dbgrains.core.grains.context import GrainBase
lazy from dbgrains.core.grains.method import CallMessage

CHECK_INTERVAL_S: Final = 0.05
"""How often the caller is checked at first. The interval grows by this much per second, so long methods cost little."""

CHECK_INTERVAL_MAX_S: Final = 0.5


def add_cancellation(handlers: Mapping[type, MethodHandler], turn_timeout_s: float | None) -> None:
    """Wrap the handlers that need cancellation: `@cancellable` methods, and all methods if there is a turn timeout."""
    for handler in handlers.values():
        is_one_turn = not (handler.responds_later or handler.method.is_stream)
        if handler.waits and is_one_turn and (handler.is_cancellable or turn_timeout_s is not None):
            handler.invoke = handler.own_invoke = _cancellable(handler, turn_timeout_s)


class PausedTimeouts:
    """Stops the clock of `turn_timeout_s` for some turns, while dbgrains makes them wait."""

    def __init__(self) -> None:
        self._left_s: dict[Turn, float] = {}

    def pause(self, turns: Iterable[Turn]) -> None:
        for turn in turns:
            if (limit := turn.timeout) is not None and not limit.expired() and (when := limit.when()) is not None:
                self._left_s[turn] = when - asyncio.get_running_loop().time()
                limit.reschedule(None)

    def resume(self) -> None:
        for turn, left_s in self._left_s.items():
            if (limit := turn.timeout) is not None and not limit.expired() and limit.when() is None:
                limit.reschedule(asyncio.get_running_loop().time() + left_s)


async def limited(work: Awaitable[object], turn_timeout_s: float | None, turn: Turn | None = None) -> object:
    """Await `work` for at most `turn_timeout_s`. If it is the method of `turn`, that time can be paused."""
    limit = asyncio.timeout(turn_timeout_s)
    if turn is not None:
        turn.timeout = limit
    try:
        async with limit:
            return await work
    except TimeoutError:
        if limit.expired():
            raise _turn_timed_out(turn_timeout_s) from None
        raise
    finally:
        if turn is not None:
            turn.timeout = None


def _cancellable(handler: MethodHandler, turn_timeout_s: float | None) -> Invoke:
    """Wrap a method so that it is cancelled after `turn_timeout_s`, or if it is `@cancellable` and its caller has gone.

    No event reports that a caller has gone, so it is polled. The poll cancels the method by making its timeout expire.
    """
    invoke, name = handler.invoke, handler.method.full_name
    if not handler.is_cancellable:
        return lambda grain, call: limited(invoke(grain, call), turn_timeout_s, CURRENT_TURN.get())

    async def run(grain: GrainBase, call: CallMessage) -> object:
        turn = CURRENT_TURN.get()
        assert turn is not None
        limit = turn.timeout = asyncio.timeout(turn_timeout_s)
        system = turn.cell.system
        began_at = system.now()
        caller_has_gone = False

        def check_caller() -> None:
            nonlocal caller_has_gone
            if turn is None or limit.expired():  # the method has ended, or is already being cancelled
                return
            caller_has_gone = turn.has_lost_caller and not turn.cancel_shields  # a transaction is not interrupted
            if caller_has_gone:
                turn.timeout = None  # it must not be paused any more
                limit.reschedule(system.loop.time())  # expire now, which cancels the method
            else:
                interval_s = CHECK_INTERVAL_S * max(1, int(system.now() - began_at))
                system.caller_sweep.add(check_caller, min(interval_s, CHECK_INTERVAL_MAX_S))

        system.caller_sweep.add(check_caller, CHECK_INTERVAL_S)
        try:
            async with limit:
                return await invoke(grain, call)
        except TimeoutError as cause:
            if caller_has_gone:
                error = GrainError if has_effects(turn) else CallAbandonedError
                raise error(f"{name} was cancelled: its caller no longer waits") from cause
            if limit.expired():
                raise _turn_timed_out(turn_timeout_s) from None
            raise
        finally:
            turn.timeout = None
            turn = None  # a check is still scheduled: this makes it return

    return run


def _turn_timed_out(turn_timeout_s: float | None) -> TimeoutError:
    return TimeoutError(f"the turn was cancelled after {turn_timeout_s:g} s, the turn_timeout_s of its kind")
