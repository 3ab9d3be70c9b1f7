"""Methods that end before they are done: where they wait, they get `asyncio.CancelledError`.

There are two reasons. A `@cancellable` method ends when its caller doesn't wait any more: it was cancelled, its time is
over, or its connection is lost. And a turn ends when it takes longer than the `turn_timeout_s` of its kind.

Both are the work of one `asyncio.timeout` around the method. A caller can go in many ways, and other senders may stand
for it, so nothing waits for that: `_CallerWatch` looks from time to time, and lets the timeout expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from dbgrains.activation.effects import has_effects
from dbgrains.activation.turn import CURRENT_TURN, Turn
from dbgrains.errors import CallAbandonedError, GrainError

if TYPE_CHECKING:
    from dbgrains.activation.invoker import MethodHandler

LOOK_S_MIN: Final = 0.05
LOOK_S_MAX: Final = 0.5
LOOK_SHARE: Final = 0.1
"""A method that has run for a second looks again after a tenth of one: thousands of long ones cost little."""


def end_early(handlers: Mapping[type, MethodHandler], turn_timeout_s: float | None) -> None:
    """Let the methods behind `handlers` end early: all of them after `turn_timeout_s`, and those that are marked so."""
    for handler in handlers.values():
        is_one_turn = not (handler.answers_later or handler.method.is_stream)
        if handler.waits and is_one_turn and (handler.is_cancellable or turn_timeout_s is not None):
            handler.invoke = handler.own_invoke = _ending_early(handler, turn_timeout_s)


async def limited(work: Awaitable[Any], turn_timeout_s: float | None) -> Any:
    """Await `work`, for `turn_timeout_s` at most."""
    limit = asyncio.timeout(turn_timeout_s)
    try:
        async with limit:
            return await work
    except TimeoutError:
        if limit.expired():
            raise _took_too_long(turn_timeout_s) from None
        raise


def _ending_early(handler: MethodHandler, turn_timeout_s: float | None) -> Callable[[Any, Any], Awaitable[Any]]:
    invoke, name = handler.invoke, handler.method.full_name
    if not handler.is_cancellable:
        return lambda grain, call: limited(invoke(grain, call), turn_timeout_s)

    async def run(grain: Any, call: Any) -> Any:
        turn = CURRENT_TURN.get()
        assert turn is not None
        limit = asyncio.timeout(turn_timeout_s)
        watch = _CallerWatch(turn, limit)
        try:
            async with limit:
                return await invoke(grain, call)
        except TimeoutError as cause:
            if watch.has_gone:
                error = GrainError if has_effects(turn) else CallAbandonedError
                raise error(f"{name} was cancelled: its caller doesn't wait any more") from cause
            if limit.expired():
                raise _took_too_long(turn_timeout_s) from None
            raise
        finally:
            watch.stop()

    return run


def _took_too_long(turn_timeout_s: float | None) -> TimeoutError:
    return TimeoutError(f"the turn was ended after {turn_timeout_s:g} s, the turn_timeout_s of its kind")


class _CallerWatch:
    """Lets `limit` expire when the caller of `turn` has gone, but never within an atomic step."""

    __slots__ = ("_began_at", "_handle", "_limit", "_loop", "_turn", "has_gone")

    def __init__(self, turn: Turn, limit: asyncio.Timeout) -> None:
        self.has_gone = False
        self._turn = turn
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._handle = self._loop.call_later(LOOK_S_MIN, self._look)

    def _look(self) -> None:
        now = self._loop.time()
        if self._limit.expired():  # by `turn_timeout_s`, and the method takes time to end
            return
        if self._turn.has_lost_caller and not self._turn.cancel_shields:
            self.has_gone = True
            self._limit.reschedule(now)
        else:
            wait_s = min(max((now - self._began_at) * LOOK_SHARE, LOOK_S_MIN), LOOK_S_MAX)
            self._handle = self._loop.call_later(wait_s, self._look)

    def stop(self) -> None:
        self._handle.cancel()
