"""Cancels a running method: after its kind's `turn_timeout_s`, or when the caller of a `@cancellable` method has gone.

Both cases use one `asyncio.timeout` around the method, which gets a CancelledError at its current await. A caller can
be cancelled, time out or disconnect, and its retries can join the same run, so there is no single event to wait for.
`_CallerWatch` polls instead, and expires the timeout.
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

POLL_S_MIN: Final = 0.05
POLL_S_MAX: Final = 0.5
POLL_FRACTION: Final = 0.1
"""The poll interval as a fraction of the time that the method has run, so that long methods cost little."""


def end_early(handlers: Mapping[type, MethodHandler], turn_timeout_s: float | None) -> None:
    """Wrap the handlers that need cancellation: `@cancellable` methods, and all methods if there is a turn timeout."""
    for handler in handlers.values():
        is_one_turn = not (handler.answers_later or handler.method.is_stream)
        if handler.waits and is_one_turn and (handler.is_cancellable or turn_timeout_s is not None):
            handler.invoke = handler.own_invoke = _cancellable(handler, turn_timeout_s)


async def limited(work: Awaitable[Any], turn_timeout_s: float | None) -> Any:
    """Await `work` for at most `turn_timeout_s`."""
    limit = asyncio.timeout(turn_timeout_s)
    try:
        async with limit:
            return await work
    except TimeoutError:
        if limit.expired():
            raise _turn_timed_out(turn_timeout_s) from None
        raise


def _cancellable(handler: MethodHandler, turn_timeout_s: float | None) -> Callable[[Any, Any], Awaitable[Any]]:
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
                raise error(f"{name} was cancelled: its caller no longer waits") from cause
            if limit.expired():
                raise _turn_timed_out(turn_timeout_s) from None
            raise
        finally:
            watch.stop()

    return run


def _turn_timed_out(turn_timeout_s: float | None) -> TimeoutError:
    return TimeoutError(f"the turn was cancelled after {turn_timeout_s:g} s, the turn_timeout_s of its kind")


class _CallerWatch:
    """Expires `limit` when the caller of `turn` has gone, but never inside a transaction."""

    __slots__ = ("_began_at", "_handle", "_limit", "_loop", "_turn", "has_gone")

    def __init__(self, turn: Turn, limit: asyncio.Timeout) -> None:
        self.has_gone = False
        self._turn = turn
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._handle = self._loop.call_later(POLL_S_MIN, self._poll)

    def _poll(self) -> None:
        now = self._loop.time()
        if self._limit.expired():  # `turn_timeout_s` has already cancelled the method
            return
        if self._turn.has_lost_caller and not self._turn.cancel_shields:
            self.has_gone = True
            self._limit.reschedule(now)
        else:
            wait_s = min(max((now - self._began_at) * POLL_FRACTION, POLL_S_MIN), POLL_S_MAX)
            self._handle = self._loop.call_later(wait_s, self._poll)

    def stop(self) -> None:
        self._handle.cancel()
